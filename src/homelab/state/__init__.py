"""State that is stored between runs, in files on this machine and in the notes of the VMs."""

"""The disks, mounts and paths inside a VM."""

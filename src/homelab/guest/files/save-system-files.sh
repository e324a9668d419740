# Written by homelab. Saves k3s' units, the files that its configuration references, and the credentials in /etc/fstab
# to the data disk, for the next OS.
cmp -s /var/lib/homelab/system-id /var/lib/homelab/data/system-id || exit 1 # no data disk, or k3s ran on another OS
flock /run/homelab-system-files.lock /usr/bin/python3 /var/lib/homelab/k3s_files.py save || exit 1
sync -f /var/lib/homelab/data/system.tar

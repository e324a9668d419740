# Written by homelab. k3s runs this before it starts.
# It refuses to start k3s on an OS where k3s did not run last, as after a rollback, because the binary may be older.
# Otherwise it saves what the next OS needs, so that anybody may upgrade k3s or change its configuration.
sh /var/lib/homelab/protect-dns.sh # k3s starts even if this fails
grep -q '^/var/lib/homelab/data/' /etc/fstab || exit 0 # its data is still on the OS disk
cmp -s /var/lib/homelab/system-id /var/lib/homelab/data/system-id || echo 'k3s last ran on another system disk of this VM; homelab sets it up here'
cmp -s /var/lib/homelab/system-id /var/lib/homelab/data/system-id || exit 1
cd /var/lib/homelab/data || exit 1
findmnt -fno SOURCE /var/lib/homelab/data | xargs -r resize2fs >/dev/null 2>&1
rm -f k3s.new
cmp -s /usr/local/bin/k3s k3s || cp -p /usr/local/bin/k3s k3s.new 2>/dev/null || rm -f k3s.new
mv k3s.new k3s 2>/dev/null
sh /var/lib/homelab/save-system-files.sh
exit 0

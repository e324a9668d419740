# Written by homelab. Keeps this VM's own DNS lookups, which go to systemd-resolved, out of NAT.
# An app on port 53, such as Pi-hole, would otherwise capture them, including those that pull its own image.
timeout 5 iptables -w -t raw -C OUTPUT -d 127.0.0.53 -j NOTRACK 2>/dev/null && exit 0
timeout 5 iptables -w -t raw -A OUTPUT -d 127.0.0.53 -j NOTRACK

# Written by homelab. During a shutdown, this waits until the other services and the pods have stopped.
# systemd cannot order a unit after all pods. Ordering it after all services would make a boot wait for the data disk.
while true; do
    # Look twice, because no job is running for a moment when one unit has stopped and the next is about to.
    systemctl list-jobs --no-legend >/run/homelab-jobs || exit 1
    sleep 0.2
    systemctl list-jobs --no-legend >>/run/homelab-jobs || exit 1
    grep -E ' stop +running' /run/homelab-jobs | grep -qvF homelab-belongings.service || exit 0
    sleep 0.5
done

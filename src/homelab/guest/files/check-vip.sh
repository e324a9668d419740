# Written by homelab. keepalived runs this to find out whether this server may hold the virtual IP.
# It also writes a penalty, which keepalived subtracts from the server's priority.
# Usage: check-vip.sh DATA_DIR flannel|no-flannel NODE PENALTY_FILE
if [ "$2" = flannel ]; then
    # flannel writes this file after it has chosen its address. One from an earlier start of k3s does not count.
    [ -e /run/flannel/subnet.env ] || exit 1
    [ /run/homelab-k3s-started -nt /run/flannel/subnet.env ] && exit 1
fi

# k3s answers anonymous requests with 401.
cd "$1/server/tls" || exit 1
get() {
    curl -sf --noproxy '*' --max-time 1.5 --cacert server-ca.crt --cert client-admin.crt --key client-admin.key \
        "https://127.0.0.1:6443/$1"
}
get readyz >/dev/null || exit 1

# With resourceVersion=0, the answers come from the API's cache. Without an answer, the last penalty stays.
servicelb="labelSelector=svccontroller.k3s.cattle.io/svcname&fieldSelector=spec.nodeName=$3"
node=$(get "api/v1/nodes/$3?resourceVersion=0") || exit 0
pods=$(get "api/v1/pods?resourceVersion=0&$servicelb") || exit 0

# A cordoned server is about to be drained, but one without ServiceLB already refuses the connections to all apps.
penalty=0
printf %s "$node" | grep -q '"unschedulable": *true' && penalty=10
printf %s "$pods" | grep -q '"ready": *true' || penalty=$((penalty + 20))
echo $penalty >"$4"
exit 0

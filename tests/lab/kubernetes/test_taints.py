"""The emulator edits taints and evicts pods as Kubernetes does."""

from pvelab.kubernetes.kube_pods import new_pod
from support.scenarios.taints import KUBECTL_STEPS, taints_of
from support.scenarios.world import create

NODE = "k3s-vm-pve3"


def test_taints_are_added_and_removed_and_no_execute_evicts_pods_without_a_toleration(lab):
    lab.reset("healthy")
    for name, tolerations in (("plain", []), ("tolerant", [{"key": "x.io/b", "operator": "Exists"}])):
        pod = new_pod(name, "default", "", "")
        pod["spec"] |= {"nodeName": NODE, "tolerations": tolerations}
        create(lab, pod)

    for arguments, output, taints in KUBECTL_STEPS:
        assert output in lab.shell("k3s-server", f"kubectl taint node {NODE} {arguments} 2>&1 || true")
        assert taints_of(lab, NODE) == taints

    list_pods = f"kubectl get pods -A -o name --field-selector spec.nodeName={NODE}"
    assert lab.shell("k3s-server", f"sleep 5; sleep 40; sleep 5; {list_pods}").split() == ["pod/tolerant"]

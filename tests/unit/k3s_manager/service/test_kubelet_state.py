"""Which state files of the kubelet a change of flags makes stale."""

import pytest

from homelab.k3s_manager.service.kubelet_state import list_stale_files
from homelab.model.k3s_args import Flag


@pytest.mark.parametrize(
    ("flag", "managers"),
    [
        (Flag("kubelet-arg", "cpu-manager-policy=static"), ["cpu"]),
        (Flag("kubelet-arg", "--reserved-cpus=0"), ["cpu"]),
        (Flag("kubelet-arg", "memory-manager-policy=Static"), ["memory"]),
        (Flag("kubelet-arg", "config=/etc/kubelet.yaml"), ["cpu", "memory"]),
        (Flag("kubelet-arg", "max-pods=200"), []),
        (Flag("kube-proxy-arg", "config=/etc/proxy.yaml"), []),
    ],
)
def test_only_the_files_that_depend_on_a_flag_are_stale(flag, managers):
    assert list_stale_files([flag]) == tuple(f"/var/lib/kubelet/{name}_manager_state" for name in managers)

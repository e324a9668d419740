"""What `kubeconfig` says when it cannot read the credentials."""

import pytest

from homelab.context import Context
from homelab.errors import Problem, Unreachable
from homelab.model import Facts, K3sFacts
from homelab.operations import kubeconfig


@pytest.mark.parametrize(("is_diagnosed", "cure"), [(True, "Restart the VM."), (False, "Read the SSH log.")])
def test_hints_of_ssh_are_replaced_only_by_a_known_fault_of_the_server(mocker, is_diagnosed, cure):
    k3s_facts = K3sFacts(is_wanted=True, problem=Problem("", "it hangs", "Restart the VM."), is_diagnosed=is_diagnosed)
    mocker.patch.object(kubeconfig, "K3sManager")
    mocker.patch.object(kubeconfig, "VMHealthChecker", autospec=True)
    mocker.patch.object(kubeconfig, "diagnose", return_value=Facts((), k3s_facts))

    with pytest.raises(Unreachable) as raised, kubeconfig.explaining_server_fault(mocker.Mock(Context)):
        raise Unreachable("SSH", "", "Read the SSH log.")

    assert raised.value.cure == cure

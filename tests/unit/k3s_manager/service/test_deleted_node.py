"""Preparing a machine to register a new Node."""

import pytest

from homelab.errors import NodeFailed
from homelab.k3s_manager.service import deleted_node, stop
from support.fake_shell import FakeShell, done

FLANNEL_FILE = "/run/flannel/subnet.env"


@pytest.mark.parametrize(
    ("has_registered", "deleted"), [(False, f"{FLANNEL_FILE} /k3s/agent/client-kubelet.crt"), (True, FLANNEL_FILE)]
)
def test_certificate_is_kept_only_if_the_node_was_registered_before_k3s_stopped(monkeypatch, has_registered, deleted):
    monkeypatch.setattr(deleted_node, "read_unit_states", lambda *_: {"k3s-agent": "inactive"})
    shell = FakeShell(lambda *_: done())

    def has_node():
        assert shell.commands[-1].endswith(stop.KILLALL)
        return has_registered

    deleted_node.forget_node(shell, "vm", "/k3s", has_node)

    assert shell.commands[-1].endswith(f"rm -f {deleted}")


def test_certificate_is_kept_if_k3s_does_not_stop():
    shell = FakeShell(lambda *_: done("Id=k3s-agent.service\nLoadState=loaded\nActiveState=active\n"))

    with pytest.raises(NodeFailed, match="cannot prepare vm to join again: k3s is still running"):
        deleted_node.forget_node(shell, "vm", "/k3s")

    assert not any(deleted_node.KUBELET_CERTIFICATE in line for line in shell.commands)

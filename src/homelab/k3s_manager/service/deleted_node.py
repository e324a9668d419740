"""Prepares a machine whose Node no longer exists to register a new one."""

from collections.abc import Callable

from homelab.clients.ssh import checked
from homelab.clients.ssh.files import SudoRunner
from homelab.errors import NodeFailed, run_hint
from homelab.guest.access.login import MountedShell
from homelab.k3s_manager.service.install import RUNNING_STATES, read_unit_states
from homelab.k3s_manager.service.stop import FLANNEL_SUBNET_FILE, stop_with_pods

KUBELET_CERTIFICATE = "agent/client-kubelet.crt"


def forget_node(shell: MountedShell, name: str, data_dir: str, has_node: Callable[[], bool] = lambda: False) -> None:
    """Stop k3s and its pods, forget their network, and delete the kubelet's client certificate. Raises Failed.

    A new Node gets another pod network, so a pod in the old one would be unreachable. A server rejects the
    certificate of a deleted Node, and an agent then fails to fall back to a temporary token. k3s requests a new
    certificate at every start.

    `has_node` is called after k3s has stopped. An agent that has just registered by itself keeps its certificate,
    because its Node already looks Ready, and the token may be deleted before the agent has used it.
    """
    root = SudoRunner(shell)
    what = f"cannot prepare {name} to join again"
    cure = run_hint("To investigate, log in to the VM:", shell.ssh_command)
    stop_with_pods(root, read_unit_states(shell, name))
    if any(state in RUNNING_STATES for state in read_unit_states(shell, name).values()):
        raise NodeFailed(what, "k3s is still running", cure)

    certificates = [] if has_node() else [f"{data_dir}/{KUBELET_CERTIFICATE}"]
    checked.output(root, ["rm", "-f", FLANNEL_SUBNET_FILE, *certificates], checked.node_failed(what, cure))

"""Lets a command work on VMs, but not on k3s, during a restore or rollback."""

from collections.abc import Callable, Sequence
from dataclasses import replace

from homelab.context import Context
from homelab.errors import ExitCode, Failed, run_hint
from homelab.guest.access.login import GuestAccess, NoSshResponse, as_booted
from homelab.health_checker.unfinished import list_unfinished
from homelab.model import NodeFacts
from homelab.model.settings import StoppedVm
from homelab.state.records.restore_progress import find_unfinished_backup


def scope(context: Context, *, server: str = "", numbers: frozenset[int] | None = None) -> Context:
    """Return the context for work during a restore, which ignores the servers, K3S_VERSION and STOPPED_VM in `.env`.

    `server` is the address of the restored cluster, or "" while that does not run yet. `numbers` selects the VMs, and
    None means all of them.
    """
    config = context.config
    k3s = config.k3s._replace(existing_servers=(server,) if server else (), is_new_cluster=not server, version=None)
    policy = config.policy._replace(stopped_vm=StoppedVm.START)
    request = config.request._replace(only_numbers=numbers, is_restore=True)
    return replace(context, config=replace(config, k3s=k3s, policy=policy, request=request))


def run_repair(context: Context, repair: Callable[[Context], int]) -> int:
    """Run `restart` or `rebuild`, and return the exit code. During an unfinished restore, they leave k3s to it.

    They cannot simply wait for the restore, because it cannot continue while a VM hangs or no longer boots.
    """
    if not find_unfinished_backup(context.journal):
        return repair(context)

    exit_code = repair(scope(context, numbers=context.config.request.only_numbers))
    if exit_code == ExitCode.OK:
        for work in list_unfinished(context):
            context.report.note(run_hint("To bring the cluster back, run:", work.command))
    return exit_code


def require_broken(context: Context, nodes: Sequence[NodeFacts]) -> None:
    """Raise Failed unless all these VMs need a repair that the unfinished restore cannot make.

    The restore starts stopped VMs itself, in an order that keeps servers with stale data apart.
    """
    context.result.unfinished = list_unfinished(context)
    if not (nodes and all(_is_broken(context, node) for node in nodes)):
        raise Failed(*context.result.unfinished[0].refusal)


def _is_broken(context: Context, node: NodeFacts) -> bool:
    """Return whether the VM runs without answering, or an earlier repair of it was interrupted."""
    if node.past.unfinished_rebuild:
        return True
    if node.vm is None or not node.vm.is_running:
        return False
    try:
        GuestAccess(context).connect(node.config, as_booted(context, node.vm))
    except NoSshResponse:
        return True
    return False

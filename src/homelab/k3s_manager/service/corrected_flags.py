"""Writes corrected flags to a VM whose k3s fails with a new release, and cannot return to the old one.

The cluster may be down, so this needs only SSH. There is no rollback, because the previous flags do not work either.
"""

from homelab.context import Context
from homelab.k3s_manager.flags import args_file
from homelab.k3s_manager.service.kubelet_state import list_stale_files
from homelab.k3s_manager.service.replaced_files import DropInFiles
from homelab.k3s_manager.service.session import NodeSession
from homelab.model import Outcome, Status
from homelab.model.k3s_args import FETCHED_BY_AGENTS, Flag, Flags
from homelab.model.settings import Role, Secret, Step
from homelab.state.records.k3s_change import NewOptions


def correct_flags(context: Context, node: NodeSession, label: str) -> bool:
    """Write the edits of `.env` to the VM's drop-in, and return whether there were any. Raises Failed."""
    role = Role.SERVER if node.is_server else Role.AGENT
    context.config.require(Step.flags_of(role))
    current = args_file.SettingsReader(node.k3s, node.k3s.unit()).flags()
    context.report.hide(*(Secret(flag.secret) for flag in current if flag.secret))
    flags = choose_flags(current, context.config.k3s.args_for(role))
    if args_file.digest_of(flags) == args_file.digest_of(current):
        return False

    args_file.check_names(node.shell, node.name, role, flags)
    edit = NewOptions(args_file.PATH, args_file.key_of(role), stale_files=list_stale_files({*current} ^ {*flags}))
    DropInFiles(node, edit).write({edit.path: args_file.render(flags)})
    context.report.add([Outcome(label, Status.CHANGED, f"wrote the corrected {edit.subject} to {node.name}")])
    return True


def choose_flags(current: Flags, wanted: Flags) -> Flags:
    """Return the `wanted` flags, except that those which affect the whole cluster stay as they are in `current`.

    Changing those is left to a run that checks them and asks.
    """
    return (*filter(_shapes_cluster, current), *(flag for flag in wanted if not _shapes_cluster(flag)))


def _shapes_cluster(flag: Flag) -> bool:
    return flag.name.startswith("disable") or flag.name in {*args_file.DEFAULTS, *FETCHED_BY_AGENTS}

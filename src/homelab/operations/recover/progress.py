"""Takes a recorded recovery from act to act, and watches for the return of what was called lost."""

import shlex
from enum import Enum, auto
from functools import partial

from homelab.alerts import watcher
from homelab.context import Context, schedule_control
from homelab.context.extra_hosts import connect_extra_hosts
from homelab.errors import Failed, Refused, join_hints, or_none, run_hint
from homelab.model.recovery_step import Act, ActKind, Verb
from homelab.operations import runner
from homelab.operations.recover import acts, other_backups
from homelab.operations.recover.download import DownloadFailed
from homelab.recovery.wording import word_act
from homelab.runtime.invocation import command
from homelab.state.records import recovery_progress
from homelab.state.records.recovery_progress import Progress
from homelab.vm_manager.removal import lost_vms


class Halt(Enum):
    """Why `advance` has no command to return."""

    FINISHED = auto()
    LOST_IS_BACK = auto()


def advance(context: Context, *, has_run_command: bool) -> Act | Halt:
    """Perform the acts up to the next command of homelab's, and return that. Raises Failed.

    `has_run_command` says that the command which the last call returned has succeeded.
    """
    progress = recovery_progress.find_unfinished(context.journal)
    if progress is None or not _has_its_lock(context, progress):
        raise Failed(
            "the recovery has stopped", "it was given up", run_hint("To plan it again, run:", command("recover"))
        )
    return runner.run_under_lock(context, partial(_advance, context, progress, has_run_command=has_run_command))


def _advance(context: Context, progress: Progress, *, has_run_command: bool) -> Act | Halt:
    if not progress.done:
        watcher.excuse_recovery(context)
    if has_run_command or _has_next_act_happened(context, progress):
        progress = _record_success(context, progress)

    while progress.remaining:
        act = progress.remaining[0]
        context.interruption.check()
        context.cluster_lock.confirm()
        if sign := _find_return(context, progress):
            context.report.warn(sign.problem._replace(cure=""))
            return Halt.LOST_IS_BACK

        if progress.needs_lock:
            schedule_control.pause(context)  # the pause outlasts the lock, until the schedule has the new settings
        recovery_progress.record(context.journal, progress._replace(begun_at=context.clock.now()))
        context.report.note(f"Step {progress.done + 1} of {len(progress.acts)}: {_name(act)}")
        if act.kind is ActKind.HOMELAB:
            return act
        _perform(context, progress, act)
        progress = _record_success(context, progress)
    return Halt.FINISHED


def is_still_valid(context: Context, progress: Progress) -> bool:
    """Return False if the recovery has to be planned again, because the cluster is not as it has left it."""
    if not _has_its_lock(context, progress):
        return False
    if _has_next_act_happened(context, progress):
        progress = progress._replace(done=progress.done + 1, begun_at=None)
    return not (_is_reversible(progress) and find_sign_of_life(context, progress))


def find_sign_of_life(context: Context, progress: Progress) -> Failed | None:
    """Return an error if a host or a disk that was called lost is there after all, or if a host cannot be checked."""
    try:
        for host, addresses in progress.dead_hosts.items():
            lost_vms.refuse_if_alive(context, host, addresses)
    except Failed as error:
        return error

    for host, vmid, volumes in progress.lost_disks:
        if volumes and or_none(partial(context.pve.missing_disks, host, vmid, volumes)) == ():
            return Failed(f"the disks of VM {vmid} are back", "they have newer data than any copy")
    return None


def connect(context: Context, host: str) -> Context:
    """Return a context that can reach this host, which may have no block in `.env` yet."""
    return connect_extra_hosts(context, [host]) if host else context


def describe_failure(act: Act, why: str, *hints: str) -> Failed:
    cure = join_hints(
        *hints,
        run_hint("To try again, run:", command("recover")),
        run_hint("To give up instead, which lets other commands and the schedule work:", command("recover --abandon")),
    )
    return Failed(f"the recovery has stopped at `{_name(act)}`", why, cure)


def _name(act: Act) -> str:
    """Return the beginning of the act's command, because that of a new VM has all of its options."""
    if act.effect.verb is Verb.CREATE_VM:
        act = act._replace(words=("pvesh", "create", act.effect.path, "--vmid", str(act.effect.vmid)))
    line = word_act(act._replace(stream=""))
    return f"{line} (on {act.host})" if act.host else line


def _perform(context: Context, progress: Progress, act: Act) -> None:
    try:
        acts.perform(connect(context, act.host), act)
    except Failed as error:
        hints = [error.cure]
        if act.effect.verb is Verb.RESTORE_VM and isinstance(error, Refused):
            # The restore is known to have failed, even if it has left a VM that looks complete.
            recovery_progress.record(context.journal, progress._replace(begun_at=None))
            may_be_damaged = not isinstance(error, DownloadFailed)
            if may_be_damaged and (older := or_none(partial(other_backups.find_older, context, act))):
                text = "If that backup is damaged, use an older one, which loses more:"
                hints.append(run_hint(text, command("recover --backup", shlex.quote(older))))
        raise describe_failure(act, str(error), *hints) from error


def _record_success(context: Context, progress: Progress) -> Progress:
    progress = progress._replace(done=progress.done + 1, begun_at=None)
    recovery_progress.record(context.journal, progress)
    return progress


def _has_its_lock(context: Context, progress: Progress) -> bool:
    """Return False if another computer has given the recovery up, after which anything may have changed."""
    return not progress.needs_lock or context.cluster_lock.find_recovery() == context.journal.owner


def _has_next_act_happened(context: Context, progress: Progress) -> bool:
    if progress.begun_at is None:
        return False
    act = progress.remaining[0]
    try:
        return acts.has_happened(connect(context, act.host), act, progress.begun_at)
    except Failed as error:
        raise describe_failure(act, f"its result is unknown: {error}", error.cure) from error


def _find_return(context: Context, progress: Progress) -> Failed | None:
    """Return the sign of life that makes the next act wrong. Raises Failed if it is too late for another plan."""
    if _is_reversible(progress):
        return find_sign_of_life(context, progress)

    # New VMs have the old addresses by now. But a host that is back must not lose the configuration of a running VM.
    act = progress.remaining[0]
    moved_file = act.effect.path if act.effect.verb in (Verb.SET_VM_ASIDE, Verb.MOVE_VM) else ""
    hosts = {host: () for host in progress.dead_hosts if f"/nodes/{host}/" in moved_file}
    if sign := find_sign_of_life(context, progress._replace(dead_hosts=hosts, lost_disks=())):
        raise describe_failure(act, str(sign), sign.cure)
    return None


def _is_reversible(progress: Progress) -> bool:
    """Return whether nothing has taken the place of what was lost yet. A command that was begun may have."""
    if progress.begun_at is not None and progress.remaining[0].kind is ActKind.HOMELAB:
        return all(map(_replaces_nothing, progress.acts[: progress.done + 1]))
    return all(map(_replaces_nothing, progress.acts[: progress.done]))


def _replaces_nothing(act: Act) -> bool:
    match act.effect.verb:
        case Verb.STOP_VM | Verb.DESTROY_VM | Verb.SET_VM_ASIDE | Verb.LEAVE_HA | Verb.FREE_VOLUME:
            return True
        case Verb.GIVE_UP_VM:
            return not act.effect.moves_block
    return act.kind is ActKind.EDIT

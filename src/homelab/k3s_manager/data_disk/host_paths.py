"""Moves the host paths of pods, such as /opt/homeassistant, from a running VM's OS disk to its data disk.

Unlike /home, they are not copied periodically, because a pod must never get an older state of its files back.
"""

from collections.abc import Collection, Iterator, Sequence
from typing import NamedTuple

from homelab.clients.ssh import checked
from homelab.clients.ssh.files import SudoRunner, get_text
from homelab.clients.ssh.shell import Shell
from homelab.errors import NodeFailed, run_hint
from homelab.guest.storage.fstab import DATA_MOUNT, FSTAB, list_host_paths
from homelab.guest.storage.host_path_rules import select_outermost
from homelab.guest.storage.mounts import read_mounts
from homelab.guest.storage.path_inspection import PathKind, explain_linked_paths, inspect_paths, select_worth_moving
from homelab.guest.storage.paths import is_below, with_parents
from homelab.guest.user_data import save
from homelab.k3s_manager.data_disk.migrate import DataMigrator, measure_used_bytes
from homelab.k3s_manager.data_disk.mount import STEP_TIMEOUT_S, are_mounted
from homelab.model.sizes import format_bytes

MAX_USAGE_PERCENT = 80
"""How full the data disk may be after the directories have moved."""


class MovedHostPaths(NamedTuple):
    """The result of moving host paths to the data disk."""

    on_data_disk: list[str]
    """All host paths that are on the data disk now."""
    dismissed: list[str]
    """The paths that did not have to move."""


def move_to_data_disk(
    shell: Shell,
    mover: DataMigrator,
    paths: Sequence[str],
    already_moved: Collection[str],
    read_only: Sequence[str] = (),
) -> MovedHostPaths:
    """Move those of the host paths that are workload data on the OS disk.

    `already_moved` are the paths that the VM's notes list as moved. Those that pods have mounted `read_only` move
    only if nothing is in their way. This can be repeated. If it raises Failed, no data is lost.
    """
    mover.wait_for_switch()

    mounted = [path for path in list_host_paths(get_text(shell, FSTAB) or "") if are_mounted(shell, path)]
    findings = inspect_paths(shell, [path for path in paths if not is_below(path, mounted)])

    # A missing path is not created, because the OS that `undo` brings back may have a file there.
    data_paths = [
        path
        for path, finding in findings.items()
        if finding in (PathKind.DIRECTORY, PathKind.FILE) or (finding is PathKind.MISSING and path in already_moved)
    ]
    to_move = select_outermost(data_paths)

    blockers = list(explain_linked_paths(findings).values())
    if to_move:
        blockers += _find_blockers(shell, to_move, already_moved, mounted)
    if blockers:
        raise NodeFailed(
            "cannot move the host paths to the data disk", "; ".join(blockers), "Fix this, then run again."
        )

    optional = select_worth_moving(shell, [path for path in read_only if not is_below(path, (*mounted, *to_move))])
    for path in optional:
        more = select_outermost((*to_move, path))
        if not any(_find_blockers(shell, more, already_moved, mounted)):
            to_move = more

    if to_move:
        mover.move_host_paths(to_move, [path for path in to_move if (findings | optional)[path] is PathKind.FILE])

    if on_disk := [*(path for path in mounted if not is_below(path, to_move)), *to_move]:
        # rsync -x never deletes below a mount point, so the copy of /home would keep outdated files there.
        SudoRunner(shell).run(
            ["rm", "-rf", *(f"{save.USER_DATA_DIR}{path}" for path in on_disk)], timeout_s=STEP_TIMEOUT_S
        )

        # A new OS learns of the mounts from the copy of fstab on the data disk.
        save.save(shell)
        if not set(on_disk) <= set(list_host_paths(get_text(shell, f"{save.USER_DATA_DIR}/fstab") or "")):
            cure = run_hint(
                "Find the cause with this command, then run again:",
                f"{shell.ssh_command} sudo sh -x {save.SCRIPT_FILE}",
            )
            raise NodeFailed(
                "a new OS would not mount the host paths", f"{FSTAB} was not copied to the data disk", cure
            )

    return MovedHostPaths(on_disk, [path for path in findings if path not in data_paths])


def _find_blockers(
    shell: Shell, directories: Sequence[str], already_moved: Collection[str], mounted: Collection[str]
) -> Iterator[str]:
    """Yield each reason why the directories cannot move: a mount point in the way, an earlier move, or no space.

    The host paths that are `mounted` from the data disk become part of a directory that contains them.
    """
    mount_points = sorted(read_mounts(shell).keys() - {"/", *mounted})
    paths = {path for directory in directories for path in with_parents(directory)}
    for mount_point in mount_points:
        if mount_point in paths or with_parents(mount_point) & set(directories):  # above, at or below a directory
            yield f"{mount_point} is a separate mount point"
    for directory in directories:
        if directory in already_moved:
            yield f"{DATA_MOUNT}{directory} is not mounted at {directory}, and may be newer"
    yield from find_space_blockers(shell, measure_used_bytes(shell, directories))


def find_space_blockers(shell: Shell, needed_bytes: int) -> Iterator[str]:
    """Yield the reason why the data disk cannot take `needed_bytes` more, if there is one."""
    usage = checked.query(SudoRunner(shell), ["df", "-B1", "--output=size,used", DATA_MOUNT])
    size, used = usage.stdout.split()[-2:] or ("", "")
    if not (size.isdigit() and used.isdigit()):
        yield "the free space on the data disk is unknown"
    elif (int(used) + needed_bytes) * 100 > int(size) * MAX_USAGE_PERCENT:
        yield f"another {format_bytes(needed_bytes)} would make the data disk more than {MAX_USAGE_PERCENT} % full"

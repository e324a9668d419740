"""Moves folders of pods, such as /opt/homeassistant, from the system disk of a VM that runs to its data disk.

They are not copied now and then like /home: a pod must never get an older state of its files back.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping, Sequence
from typing import NamedTuple

from homelab.clients.ssh.files import Sudo, get_text
from homelab.clients.ssh.shell import Shell
from homelab.errors import NodeFailed
from homelab.guest.fstab import DATA, FSTAB, host_paths_in
from homelab.guest.host_path_rules import outermost
from homelab.guest.mounts import mounted_devices
from homelab.guest.path_inspection import Finding, inspect_paths
from homelab.guest.paths import is_below, with_parents
from homelab.guest.user_data import save
from homelab.k3s_manager.data_disk.migrate import Mover, used_bytes
from homelab.k3s_manager.data_disk.mount import STEP_TIMEOUT_S, are_mounted
from homelab.model import GIB

FULLEST_PERCENT = 80
"""How full the data disk may be with them."""


class Moved(NamedTuple):
    """`on_data_disk` has all directories of pods that are there now. `dismissed` paths did not have to move."""

    on_data_disk: list[str]
    dismissed: list[str]


def bring_to_data_disk(shell: Shell, mover: Mover, paths: Sequence[str], noted: Collection[str]) -> Moved:
    """Move those of the host paths that are workload data on the OS disk.

    `noted` are those that have been moved before. Can be repeated. Raises HomelabError, and then nothing is lost.
    """
    mover.wait_for_switch()
    moved = [one for one in host_paths_in(get_text(shell, FSTAB) or "") if are_mounted(shell, one)]
    findings = inspect_paths(shell, [one for one in paths if not is_below(one, moved)])
    # A missing path is not created, because the OS that `undo` brings back may have a file there.
    wanted = [
        path
        for path, found in findings.items()
        if found is Finding.DIRECTORY or (found is Finding.MISSING and path in noted)
    ]
    to_move = outermost(wanted)
    obstacles = list(link_obstacles(findings))
    if to_move:
        obstacles += _obstacles(shell, to_move, noted)
    if obstacles:
        raise NodeFailed("they cannot move to its data disk", "; ".join(obstacles), "fix that; then run again")
    if to_move:
        mover.move_host_paths(to_move)
    if on_disk := [*moved, *to_move]:
        # rsync -x never deletes below a mount, so the copy of /home would keep older files of such a folder
        Sudo(shell).run(["rm", "-rf", *(f"{save.COPY}{one}" for one in on_disk)], timeout_s=STEP_TIMEOUT_S)
        save.save(shell)
        if not set(on_disk) <= set(host_paths_in(get_text(shell, f"{save.COPY}/fstab") or "")):
            cure = f"see why: {shell.login} sudo sh -x {save.SCRIPT_FILE}; then run again"
            raise NodeFailed("another system would not mount them", f"{FSTAB} was not copied to the data disk", cure)
    return Moved(on_disk, [path for path in findings if path not in wanted])


def link_obstacles(findings: Mapping[str, Finding]) -> Iterator[str]:
    """Explain each path that depends on a symbolic link, unless the link is in a directory that moves."""
    moving = [path for path, found in findings.items() if found is Finding.DIRECTORY]
    for path, found in findings.items():
        if found is Finding.BEHIND_LINK and not is_below(path, moving):
            yield f"{path} depends on a symbolic link that a new OS would not have (use the real path as hostPath)"


def _obstacles(shell: Shell, folders: Sequence[str], noted: Collection[str]) -> Iterator[str]:
    places = sorted(mounted_devices(shell).keys() - {"/"})
    paths = {path for folder in folders for path in with_parents(folder)}
    for place in places:
        if place in paths or with_parents(place) & set(folders):
            yield f"{place} has a mount of its own"
    for folder in folders:
        if folder in noted:
            yield f"{DATA}{folder} is not mounted at {folder}, and may be newer"
    yield from lacking_room(shell, used_bytes(shell, folders))


def lacking_room(shell: Shell, needed: int) -> Iterator[str]:
    """Why the data disk does not take so many more bytes, if it does not."""
    size, used = Sudo(shell).run(["df", "-B1", "--output=size,used", DATA]).stdout.split()[-2:] or ("", "")
    if not (size.isdigit() and used.isdigit()):
        yield "the room on that disk is unknown"
    elif (int(used) + needed) * 100 > int(size) * FULLEST_PERCENT:
        yield f"with their {needed / GIB:.1f} GiB that disk would be more than {FULLEST_PERCENT} % full"

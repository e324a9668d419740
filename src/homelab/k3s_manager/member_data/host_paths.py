"""Moves folders of pods, such as /opt/homeassistant, from the system disk of a VM that runs to its data disk.

They are not copied now and then like /home: a pod must never get an older state of its files back.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Sequence

from homelab.errors import NodeFailed
from homelab.k3s_manager.member_data import belongings_copy, owner_mounts
from homelab.k3s_manager.member_data.fstab import DATA, FSTAB, host_paths_in
from homelab.k3s_manager.member_data.mount_table import mounted_devices
from homelab.k3s_manager.member_data.mounting import STEP_TIMEOUT_S, are_mounted
from homelab.k3s_manager.member_data.moving import Mover, used_bytes
from homelab.k3s_manager.paths import with_parents
from homelab.model import GIB
from homelab.remote.files import Sudo, get_text
from homelab.remote.ssh import Shell

FULLEST_PERCENT = 80
"""How full the data disk may be with them."""


def bring_to_data_disk(shell: Shell, mover: Mover, folders: Sequence[str], noted: Collection[str]) -> list[str]:
    """Returns the folders that are on the data disk then; the others are on mounts of the owner that come along.

    `noted` are those that have been moved before. Can be repeated. Raises HomelabError, and then nothing is lost.
    """
    mover.wait_for_switch()
    fstab, devices = get_text(shell, FSTAB) or "", mounted_devices(shell)
    coming = {line.place for line in owner_mounts.owners_lines(fstab)} - set(owner_mounts.known_to_stay(fstab))
    wanted = [one for one in folders if not with_parents(one) & coming & devices.keys()]
    moved = [one for one in host_paths_in(fstab) if are_mounted(shell, one)]
    if to_move := [one for one in wanted if not with_parents(one) & set(moved)]:
        if why := "; ".join(_obstacles(shell, to_move, devices.keys() - {"/"}, noted)):
            raise NodeFailed("they cannot move to its data disk", why, "put that right in the VM; then run again")
        mover.move_host_paths(to_move)
    if on_disk := [*moved, *to_move]:
        # rsync -x never deletes below a mount, so the copy of /home would keep older files of such a folder
        Sudo(shell).run(["rm", "-rf", *(f"{belongings_copy.COPY}{one}" for one in on_disk)], timeout_s=STEP_TIMEOUT_S)
        belongings_copy.save(shell)
        if not set(on_disk) <= set(host_paths_in(get_text(shell, f"{belongings_copy.COPY}/fstab") or "")):
            cure = f"see why: {shell.login} sudo sh -x {belongings_copy.SCRIPT_FILE}; then run again"
            raise NodeFailed("another system would not mount them", f"{FSTAB} was not copied to the data disk", cure)
    return on_disk


def _obstacles(shell: Shell, folders: Sequence[str], places: Collection[str], noted: Collection[str]) -> Iterator[str]:
    root = Sudo(shell)
    paths = sorted({path for folder in folders for path in with_parents(folder)})
    for line in root.run(["stat", "-c", "%n is a %F", *paths]).stdout.splitlines():  # one that is missing is made
        if not line.endswith(" is a directory"):
            yield line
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

"""A real guest in which a kubelet and containerd can run. image/init lists what differs inside it."""

from __future__ import annotations

import os
import shutil
import signal
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path

from real.container import IMAGE, BlockDevice, Container, call
from real_k3s.paths import LAYER_DIR, RELEASES_DIR
from real_k3s.sysctl_filter import forbid_sysctls

_CGROUPS = Path("/sys/fs/cgroup")
_POWER_OFF = signal.SIGRTMIN + 4
_AS_UDEVD = 'nsenter --mount --target "$(systemctl show -p MainPID --value systemd-udevd)"'
_DROPPED = ("sys_rawio", "syslog", "wake_alarm", "block_suspend", "audit_control")
"""Capabilities that only act on the whole machine. No real guest has those for its clock and its modules."""
_HARMLESS = ("null", "zero", "full", "random", "urandom", "tty", "ptmx", "tun")
"""The character devices of the machine that a guest may open."""


def make_layer(name_server: str) -> None:
    """Create the files that a guest has on top of the image of scripts/real-guests."""
    programs = LAYER_DIR / "usr/lib/pvelab"
    shutil.copytree(Path(__file__).with_name("image"), programs)
    shutil.copy(IMAGE / "root/usr/lib/pvelab/init", programs / "init-of-real-guests")
    (LAYER_DIR / "etc").mkdir()
    (LAYER_DIR / "etc/resolv.conf").write_text(f"nameserver {name_server}\n")
    call("chmod", "--recursive", "u=rwX,go=rX", LAYER_DIR)  # pytest has a strict umask


@dataclass(eq=False)
class K3sContainer(Container):
    def press_power_button(self) -> None:
        os.kill(self.pid, _POWER_OFF)

    def build_command(self, line: str) -> list[str]:
        """The command also joins the guest's cgroups, so that it has the same limits as the guest."""
        join = "".join(f"echo $$ >{group}/cgroup.procs; " for group in _list_cgroups(self.pid).values())
        drop = ["setpriv", "--bounding-set=" + ",".join(f"-{name}" for name in _DROPPED)]
        return ["sh", "-ec", f'{join}exec "$@"', "sh", *drop, *super().build_command(line)]

    def _make_groups(self, name: str) -> list[Path]:
        """Also give the guest its own part of every cgroup v1 controller."""
        groups = super()._make_groups(name)
        forbid_sysctls(groups[0])
        for controller, own in _list_cgroups("self").items():
            group = own / name
            if group in groups:
                continue
            group.mkdir()
            groups.append(group)
            if controller == "cpuset":
                for file in ("cpuset.cpus", "cpuset.mems"):
                    (group / file).write_text((own / file).read_text())
            elif controller == "devices":
                for device in _list_foreign_devices():
                    (group / "devices.deny").write_text(f"{device} rw")
        return groups

    def _boot_variables(self) -> Mapping[str, object]:
        options = [f"--bind-ro={RELEASES_DIR}:/run/pvelab-releases", "--system-call-filter=@keyring"]
        options += [f"--drop-capability=CAP_{name.upper()}" for name in _DROPPED]
        return {"SYSTEM": f"{LAYER_DIR}:{IMAGE / 'root'}", "NSPAWN_OPTIONS": " ".join(options)}

    def _attach(self, disk: BlockDevice) -> str:
        """udev hears of a disk through its uevent file, which image/init has made read-only.

        udevd, which has its own mounts, also writes that file to announce a new file system.
        """
        commands = super()._attach(disk)
        own = self._uevent_file(disk.image)
        unlock = f"mount --bind {own} {own} && mount -o remount,bind,rw {own}"
        return f"{unlock}\n{commands}\numount {own}\n{_AS_UDEVD} sh -c '{unlock}'"

    def _detach(self, image: Path) -> str:
        lock = f"{_AS_UDEVD} umount {self._uevent_file(image)}"
        return f"{lock}; {super()._detach(image)}"

    def _uevent_file(self, image: Path) -> str:
        return f"/sys/devices/virtual/block/loop{os.minor(os.fstat(self._loops[image]).st_rdev)}/uevent"


def _list_cgroups(pid: int | str) -> dict[str, Path]:
    """Return the directory of a process in each hierarchy."""
    rows = (line.split(":", 2) for line in Path(f"/proc/{pid}/cgroup").read_text().splitlines())
    return {kind: _CGROUPS / (kind.removeprefix("name=") or "unified") / path[1:] for _, kind, path in rows}


def _list_foreign_devices() -> Iterator[str]:
    """List the machine's devices as the devices controller names them, except for harmless ones and loop devices."""
    for kind in ("char", "block"):
        for link in Path("/sys/dev", kind).iterdir():
            name = link.resolve().name
            if name not in _HARMLESS and not (kind == "block" and name.startswith("loop")):
                yield f"{kind[0]} {link.name}"

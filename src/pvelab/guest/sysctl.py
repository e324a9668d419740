"""`sysctl`, for the inotify limits."""

from __future__ import annotations

from typing import TYPE_CHECKING

from pvelab.network.machines import UsageError

if TYPE_CHECKING:
    from pvelab.guest.machine import GuestMachine
    from pvelab.network.machines import Process

CONFIG_DIR = "/etc/sysctl.d"
_BYTES_PER_WATCH = 1360


def load_at_boot(guest: GuestMachine) -> None:
    """Set the kernel's defaults, then apply /etc/sysctl.d. The kernel allows watches to use 1% of the memory."""
    watches = (guest.hardware.memory_mib << 20) // 100 // _BYTES_PER_WATCH
    guest.sysctls["fs.inotify.max_user_instances"] = "128"
    guest.sysctls["fs.inotify.max_user_watches"] = str(min(max(watches, 8192), 1048576))
    for name in sorted(guest.files.names(CONFIG_DIR)) if guest.files.is_folder(CONFIG_DIR) else ():
        if name.endswith(".conf") and guest.files.is_file(f"{CONFIG_DIR}/{name}"):
            guest.sysctls.update(_parse(guest.files.read(f"{CONFIG_DIR}/{name}")))


async def sysctl(guest: GuestMachine, process: Process) -> int:
    """sysctl KEY..., or sysctl -p FILE"""
    match process.argv[1:]:
        case ["-p", name] if process.user == "root":
            if not guest.files.is_file(process.path(name)):
                raise UsageError(f'cannot open "{name}": No such file or directory')
            values = _parse(guest.files.read(process.path(name)))
            guest.sysctls.update(values)
            keys = list(values)
        case [*keys] if keys and all(key in guest.sysctls for key in keys):
            pass
        case _:
            raise UsageError("only the inotify limits, and -p FILE as root, are known here")
    for key in keys:
        process.print(f"{key} = {guest.sysctls[key]}")
    return 0


def _parse(content: bytes) -> dict[str, str]:
    lines = (line.partition("=") for line in content.decode(errors="replace").splitlines() if line[:1] not in "#;")
    return {key.strip(): value.strip() for key, equals, value in lines if equals}

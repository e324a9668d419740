"""The k3s install script: the stand-in that is served, and its effect in an emulated guest."""

from __future__ import annotations

import shlex
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING

from pvelab.kubernetes.kube_containers import write_specs
from pvelab.shell.command_line import run_argv

if TYPE_CHECKING:
    from pvelab.guest.machine import GuestMachine
    from pvelab.network.machines import Process

INSTALL_SCRIPT = r"""#!/bin/sh
# Stand-in for the install script of k3s (https://get.k3s.io), served by pvelab. Guests of the lab have a command,
# pvelab-k3s-install, that does what the real script does; anywhere else this file ends with an error.
#
# INSTALL_K3S_SKIP_DOWNLOAD=true has to be set: k3s is there already. Heeded are INSTALL_K3S_EXEC (or arguments), and
# true for INSTALL_K3S_SKIP_ENABLE and INSTALL_K3S_SKIP_START; K3S_* is kept for the service.
{
    command -v pvelab-k3s-install >/dev/null 2>&1 || {
        echo '[ERROR]  This stand-in works only in guests of pvelab' >&2
        exit 1
    }
    pvelab-k3s-install "$@"
}
"""
BINARY, KUBECTL = "/usr/local/bin/k3s", "/usr/local/bin/kubectl"
_SYSTEMD = "/etc/systemd/system"
_UNIT = """[Unit]
Description=Lightweight Kubernetes
Wants=network-online.target
After=network-online.target

[Install]
WantedBy=multi-user.target

[Service]
Type=notify
EnvironmentFile=-/etc/default/%N
EnvironmentFile=-/etc/sysconfig/%N
EnvironmentFile=-{path}.env
KillMode=process
Restart=always
RestartSec=5s
ExecStart={binary} \\
    {command}
"""
_UNINSTALL = "#!/bin/sh\npvelab-k3s-uninstall {name}\n"
_KILLALL, _KILLALL_FILE = b"#!/bin/sh\npvelab-k3s-killall\n", "/usr/local/bin/k3s-killall.sh"


class Fatal(Exception):
    """The script exits because of its `fatal` function or a failed command."""

    def __init__(self, text: str, code: int = 1) -> None:
        super().__init__(text)
        self.code = code


async def install(guest: GuestMachine, process: Process) -> int:
    """Run the installation in the script's own order. Its messages go to standard output, errors to standard error."""
    try:
        await _install(guest, process)
    except Fatal as problem:
        process.print_error(f"[ERROR]  {problem}" if str(problem) else "")
        return problem.code
    return 0


async def _install(guest: GuestMachine, process: Process) -> None:
    """Raises Fatal."""
    env, files = process.env, guest.files
    words = shlex.split(env.get("INSTALL_K3S_EXEC", "")) + process.argv[1:]
    if not words or words[0].startswith("-"):
        words.insert(0, "agent" if env.get("K3S_URL") else "server")
    if env.get("INSTALL_K3S_SKIP_DOWNLOAD") != "true":
        raise Fatal(f"In the lab the script downloads nothing: put k3s to {BINARY}, and INSTALL_K3S_SKIP_DOWNLOAD=true")
    if not guest.k3s_binary("k3s"):
        raise Fatal(f"Executable k3s binary not found at {BINARY}")
    process.print("[INFO]  Skipping k3s download and verify")
    if not files.exists(KUBECTL):
        files.make_link(KUBECTL, "k3s")
    name = "k3s" if words[0] == "server" else f"k3s-{words[0]}"
    if suffix := env.get("INSTALL_K3S_NAME"):
        name = f"k3s-{suffix}"
    path = f"{env.get('INSTALL_K3S_SYSTEMD_DIR', _SYSTEMD)}/{name}.service"
    files.provide(_KILLALL_FILE, _KILLALL, mode=0o755)
    uninstall = _UNINSTALL.format(name=name).encode()
    files.provide(f"/usr/local/bin/{name}-uninstall.sh", uninstall, mode=0o755)
    before = files.read(path) if files.is_file(path) else b""
    guest.systemd.disable(f"{name}.service")
    files.provide(f"{path}.env", _environment(env).encode(), mode=0o600)
    files.provide(path, unit_text(path, words).encode(), mode=0o644)
    if env.get("INSTALL_K3S_SKIP_ENABLE") == "true":
        return
    await _systemctl(guest, process, "enable", name)
    if env.get("INSTALL_K3S_SKIP_START") == "true":
        return
    if before == files.read(path):
        process.print("[INFO]  No change detected so skipping service start")
        return
    process.print(f"[INFO]  systemd: Starting {name}")
    await process.flush()
    await _systemctl(guest, process, "restart", name)


async def killall(guest: GuestMachine, _process: Process) -> int:
    """`pvelab-k3s-killall`: what k3s-killall.sh does, which ends the pods, too."""
    for name in guest.files.names(_SYSTEMD):
        if name.startswith("k3s") and name.endswith(".service"):
            unit = guest.systemd.find(name)
            guest.systemd.stop(unit)
            await guest.systemd.stopped(unit)
    guest.has_pods = False
    guest.pod_network = ""
    write_specs(guest.files, {})
    return 0


async def uninstall(guest: GuestMachine, process: Process) -> int:
    """`pvelab-k3s-uninstall NAME`: what the uninstall script of a service does; /etc/rancher/node stays."""
    name, files, systemd = process.argv[1], guest.files, guest.systemd
    path = f"{_SYSTEMD}/{name}.service"
    await killall(guest, process)
    systemd.disable(f"{name}.service")
    for folder in ("/etc/rancher/k3s", "/var/lib/rancher/k3s"):
        if files.exists(folder):
            files.remove_folder(folder, tree=True)
    for file in (path, f"{path}.env", KUBECTL, BINARY, f"/usr/local/bin/{name}-uninstall.sh", _KILLALL_FILE):
        if files.exists(file):
            files.remove(file)
    return 0


def unit_text(path: str, words: Sequence[str]) -> str:
    """The unit at a path, which starts k3s with these words."""
    lines = "".join(f"\t{shlex.quote(word)} \\\n" for word in words[1:])
    return _UNIT.format(path=path, binary=BINARY, command=f"{words[0]} \\\n{lines}")


def _environment(env: Mapping[str, str]) -> str:
    """What the service gets of the installer's environment."""
    kept = [name for name in sorted(env) if name.startswith("K3S_") or name.upper().endswith("_PROXY")]
    return "".join(f"{name}={shlex.quote(env[name])}\n" for name in kept)


async def _systemctl(guest: GuestMachine, process: Process, *words: str) -> None:
    result = await run_argv(guest, "root", ["systemctl", *words])
    process.err += result.err
    if result.exit_code:
        raise Fatal("", result.exit_code)

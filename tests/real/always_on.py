"""The two computers of `homelab schedule --on`: a minimal Debian in a container, and the owner's laptop."""

from __future__ import annotations

import shutil
import subprocess
import time
import uuid
from collections.abc import Callable, Mapping
from pathlib import Path

from pvelab.lab import Lab
from pvelab.network.addresses import SSH_PORT
from pvelab.workstation.account import make_account
from real.container import IMAGE, Container, make_bridge
from support.installed import installed

SYSTEM = IMAGE / "always-on"
"""What make-always-on has built."""
NAME = "nas"
MAC = "02:00:00:00:03:32"
PATIENCE_S = 900


def wait_until(condition: Callable[[], object]) -> None:
    deadline = time.monotonic() + PATIENCE_S
    while not condition():
        assert time.monotonic() < deadline, f"waited {PATIENCE_S} s in vain"
        time.sleep(1)


class AlwaysOn(Container):
    """A machine beside the emulated hosts. Its package index is a directory."""

    @classmethod
    def create(cls, lab: Lab, folder: Path) -> AlwaysOn:
        make_bridge(lab.network)
        return cls(folder / "disk", folder / "shared", lab.network, str(uuid.uuid4()), lab.network.outside(50))

    def boot(self) -> None:
        shutil.rmtree(self.shared, ignore_errors=True)
        self.start(self.address, MAC, {}, ())
        wait_until(lambda: self.has_systemd() and self.has_sshd())
        self.output("cat >/etc/pip.conf", "[global]\nno-index = yes\nfind-links = /srv/wheels\n")

    def output(self, line: str, stdin: str = "") -> str:
        """Run a command line as root, which must succeed."""
        result = self.run(line, stdin.encode())
        assert result.exit_code == 0, result
        return result.out.decode()

    def _boot_variables(self) -> Mapping[str, object]:
        own = {"SYSTEM": SYSTEM / "root", "NSPAWN_OPTIONS": f"--bind-ro={SYSTEM}/wheels:/srv/wheels"}
        return {**super()._boot_variables(), **own}


class Laptop:
    """A computer with homelab installed from a wheel. Its crontab and systemd are stand-ins."""

    def __init__(self, lab: Lab, folder: Path) -> None:
        account = make_account(folder)
        self.variables = installed(folder) | account
        self.program = folder / "installed/bin/homelab"
        self.home = Path(account["HOME"])
        self.env_file = self.home / ".config/homelab/.env"
        self.env_file.parent.mkdir(parents=True)
        self._lab = lab

    def set_up_login(self, machine: AlwaysOn, user: str) -> None:
        """Set up both sides so that `ssh USER@nas` logs in."""
        public_key = Path(self._lab.env["SSH_PUBKEY_PATH"]).read_text()
        machine.output(f"su {user} -c 'umask 077; mkdir -p ~/.ssh; cat >~/.ssh/authorized_keys'", public_key)
        host_key = machine.output("cat /etc/ssh/ssh_host_ed25519_key.pub")
        with Path(self._lab.env["SSH_KNOWN_HOSTS"]).open("a") as known_hosts:
            known_hosts.write(f"[{machine.address}]:{SSH_PORT} {host_key}")
        (self.home / ".ssh/config").write_text(f"Host {NAME}\n  HostName {machine.address}\n  Port {SSH_PORT}\n")

    def start(self, *words: str) -> subprocess.Popen[str]:
        pipes = {"stdin": subprocess.DEVNULL, "stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
        return subprocess.Popen([self.program, *words], env=self.variables, cwd=self.home, text=True, **pipes)

    def homelab(self, *words: str) -> str:
        """Run a command, which must succeed, and return its output."""
        with self.start(*words) as process:
            text, _ = process.communicate()
        assert process.returncode == 0, text
        return text

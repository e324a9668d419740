"""A lab, one clock, and runs of the tool against it that can be killed."""

from __future__ import annotations

import os
import shutil
import tempfile
from collections.abc import Callable, Mapping
from contextlib import suppress
from pathlib import Path
from types import TracebackType
from typing import Self

from crash.processes import Ended, Tool
from crash.soundness import control_plane
from pvelab.lab import Lab, LabSpec
from support.clock import SteppingClock
from support.homes import with_imports

STATE = "state"
LED_ELSEWHERE = "led-elsewhere"
OTHER_CLUSTER_HOST = 90
"""The last part of the address of the other cluster's server."""
MEMORY = Path("/dev/shm")
ROOM_BYTES = 1 << 30


def _new_folder() -> Path:
    """In memory where there is room: what a killed process wrote stays there too, and no run waits for a disk."""
    is_roomy = os.access(MEMORY, os.W_OK) and shutil.disk_usage(MEMORY).free > ROOM_BYTES
    return Path(tempfile.mkdtemp(prefix="crash-", dir=MEMORY if is_roomy else None))


class Arena:
    """Begin it at a seed, run things in it, look at what is left. For `patience` see crash.warm."""

    def __init__(self, spec: LabSpec | None = None) -> None:
        self.folder = _new_folder()
        self.clock = SteppingClock()
        self.tool = Tool(self.clock, self.folder)
        self.lab = Lab(with_imports(spec or LabSpec()), folder=self.folder / "lab", clock=self.clock)
        self.home = self.folder / "home"
        self.patience = 1.0
        self.on_run: Callable[[tuple[str, ...], Ended], None] = lambda _arguments, _ended: None
        self._settings: dict[str, str | None] = {}
        self._silenced: list[str] = []
        self._written: dict[str, str | None] = {}

    def __enter__(self) -> Self:
        self.start()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()

    def start(self) -> None:
        self.lab.start()

    def close(self) -> None:
        self.tool.close()
        self.lab.stop()
        shutil.rmtree(self.folder, ignore_errors=True)

    def begin(self, seed: str, options: Mapping[str, object] | None = None) -> None:
        """The lab at a seed, and a person's home where nothing has run yet."""
        self._settings, self._silenced = {}, []
        self.lab.reset(seed, **(options or {}))
        shutil.rmtree(self.home, ignore_errors=True)
        self.home.mkdir()

    def homelab(self, *arguments: str, **settings: str | None) -> Ended:
        """`python -m homelab.main ARGUMENTS` with the lab's .env; a setting of None leaves the key out."""
        return self._run("main", arguments, settings)

    def delete(self, *arguments: str, **settings: str | None) -> Ended:
        """`scripts/delete_vm.py ARGUMENTS`, likewise."""
        return self._run("delete_vm", arguments, settings)

    def _run(self, command: str, arguments: tuple[str, ...], settings: Mapping[str, str | None]) -> Ended:
        env_file = self._env_file({**settings, **self._settings})
        ended = self.tool.run(command, ("--env", str(env_file), *arguments), self.home, self.patience)
        self.on_run(arguments, ended)
        return ended

    def _env_file(self, settings: Mapping[str, str | None]) -> Path:
        """Write .env only if the settings changed, so that the keys that an earlier run added to it are kept."""
        path = self.home / "lab.env"
        values = {**self.lab.env, **settings}
        if values != self._written or not path.exists():
            self.lab.write_env(path, **settings)
            self._written = values
        return path

    def backups(self) -> list[Path]:
        """The files in the folder for backups."""
        return list(self.home.glob(".local/share/homelab/backups/*"))

    def fault(self, name: str, **options: object) -> None:
        """Break something, as the lab does by that name, or as `lead_elsewhere` does."""
        if name == LED_ELSEWHERE:
            self.lead_elsewhere()
        else:
            self.lab.fault(name, **options)

    def lead_elsewhere(self) -> None:
        """No server of our k3s cluster answers, and the first address in K3S_EXISTING_NODE_IP is another cluster's."""
        ours, other = self.lab.env["K3S_EXISTING_NODE_IP"], self.lab.network.outside(OTHER_CLUSTER_HOST)
        outside = self.lab.k3s_servers
        self._silenced = [name for name in control_plane(self.lab) if name not in outside]
        for name in self._silenced:
            self._type(name, "systemctl stop k3s || true")  # a VM made anew bears the name of a server and has no k3s
        for name in outside:
            self.lab.fault("server-off", machine=name)
        self.lab.fault("other-cluster")
        self.pass_time(60.0)
        ssh_folder = self.home / ".ssh"
        ssh_folder.mkdir(mode=0o700, exist_ok=True)
        (ssh_folder / "config").write_text("Host *\n  StrictHostKeyChecking accept-new\n")
        self._settings = {"K3S_EXISTING_NODE_IP": f"{other},{ours}", "SSH_KNOWN_HOSTS": None}

    def clear_faults(self) -> None:
        """Repair everything that was broken; our k3s cluster answers again, once a quorum of its servers is up."""
        self.lab.clear_faults()
        for name in self._silenced:
            self._type(name, "systemctl start --no-block k3s || true")
        self._settings, self._silenced = {}, []

    def _type(self, machine: str, line: str) -> None:
        """Type a command in a VM, unless it is off."""
        with suppress(KeyError):
            self.lab.shell(machine, line)

    def forget(self) -> None:
        """From now on runs are another machine's: nothing is known there of earlier ones."""
        shutil.rmtree(self.home / STATE, ignore_errors=True)

    def pass_time(self, seconds: float) -> None:
        """Let lab time pass, in steps that grow, so that what follows from one another happens in its order."""
        passed = 0.0
        while passed < seconds:
            step = min(seconds - passed, max(5.0, passed / 10))
            self.clock.advance(step)
            passed += step

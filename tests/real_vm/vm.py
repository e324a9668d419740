"""What a scenario works with: homelab as a separate process, and the VM that it manages."""

from __future__ import annotations

import json
import shlex
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

from crash.processes import SOURCES
from pvelab.lab import Lab
from pvelab.proxmox.state import World
from real_vm.kvm import has_kvm
from support.scenarios.harness import Run
from support.scenarios.on_real_linux import BOOT_ID, boot_of_member
from support.scenarios.world import NAME, ONLY_PVE3

VMID = 100


class RealVm:
    def __init__(self, lab: Lab, home: Path) -> None:
        self.lab = lab
        self.home = home
        self.boot_timeout_s = 180 if has_kvm() else 1500
        self.short_boot_timeout_s = 180 if has_kvm() else 900
        """VM_START_TIMEOUT for a run that has to wait until it expires."""
        self.settings = ONLY_PVE3 | {"VM_CORES_3": "1", "VM_MEMORY_3": "2G", "VM_DISK_SIZE": "32G"}
        """The keys of `.env`. A scenario's changes stay, as the VM does."""
        self.settings["VM_START_TIMEOUT"] = str(self.boot_timeout_s)
        self._log = home / "homelab.log"

    @contextmanager
    def start_homelab(self, *arguments: str, **settings: str) -> Iterator[subprocess.Popen[bytes]]:
        """Start a run, and kill it at the end of the block. Its output goes to homelab.log.

        `settings` are keys of `.env` for this run only.
        """
        env_file = self.lab.write_env(self.home / "lab.env", **(self.settings | settings))
        words = [sys.executable, "-um", "homelab", "--env", str(env_file), *arguments]
        variables = {"PATH": "/usr/bin:/bin", "HOME": str(self.home), "PYTHONPATH": str(SOURCES)}
        with self._log.open("a", buffering=1) as log:
            log.write(f"\n{time.strftime('%X')} $ homelab {shlex.join(arguments)}\n")
            run = subprocess.Popen(
                words, cwd=self.home, env=variables, stdin=subprocess.DEVNULL, stdout=log, stderr=log
            )
        try:
            yield run
        finally:
            run.kill()
            run.wait()

    def homelab(self, *arguments: str, **settings: str) -> Run:
        """Run homelab to its end. `out` has all of its output."""
        with self.start_homelab(*arguments, **settings) as run:
            start = self._log.stat().st_size
            exit_code = run.wait(4 * self.boot_timeout_s)
        return Run(exit_code, self._log.read_bytes()[start:].decode(), "")

    def shell(self, line: str) -> str:
        """Run commands in the VM as root, and return their output. Raises SeedFailed as soon as one fails."""
        return self.lab.shell(NAME, f"set -e; {line}").strip()

    def ask_agent(self, command: str) -> object:
        return self.lab.look(lambda world: world.guests.agent(world.vms[VMID], command, {}))

    def limit_reading(self, serial: str, bytes_per_s: int) -> bool:
        """Slow down the disk with this serial, and return whether the VM is running with it."""

        def limit(world: World) -> bool:
            running = world.guests.running
            return running is not None and running.qemu.limit_reading(serial, bytes_per_s)

        return self.lab.look(limit)

    def read_counters(self) -> dict[str, int]:
        """Return the counters that Proxmox reports for the VM."""
        line = f"pvesh get /nodes/pve3/qemu/{VMID}/status/current --output-format json"
        status = json.loads(self.lab.shell("pve3", line))
        return {key: status[key] for key in ("uptime", "netout", "diskread", "diskwrite")}

    def boot_id(self) -> str:
        return self.shell(f"cat {BOOT_ID}")

    def system_id(self) -> str:
        """Return what identifies the running OS."""
        return self.shell("cat /var/lib/homelab/system-id")

    def disk_of(self, path: str) -> str:
        """Return the serial of the disk that holds a path. A disk without one has a serial such as drive-scsi0."""
        return self.shell(f"lsblk -sno SERIAL $(findmnt -vno SOURCE -T {path})")

    def size_gib(self, path: str) -> float:
        """Return the size of the file system that holds a path."""
        return int(self.shell(f"findmnt -bno SIZE -T {path}")) / 2**30

    def is_responding(self) -> bool:
        """Return whether the VM has booted far enough for `shell`."""
        return self.lab.look(lambda world: world.guests.running is not None and world.guests.running.is_responding)

    def is_ready(self) -> bool:
        """Return whether the node is Ready in the VM's current boot."""
        return boot_of_member(self.lab) == self.boot_id()

    def wait_until(self, condition: Callable[[], object]) -> None:
        deadline = time.monotonic() + 2 * self.boot_timeout_s
        while not condition():
            assert time.monotonic() < deadline, f"timed out; the logs are in {self.home}"
            time.sleep(1)

    def age_problem(self, seconds: float) -> None:
        """Pretend that the VM started, and that homelab found it hung or frozen, this much earlier."""

        def start_earlier(world: World) -> None:
            world.vms[VMID].started_at -= seconds

        self.lab.look(start_earlier)
        self.age_entries(seconds, "hang-seen", "freeze-seen", "scheduled-boot")

    def age_entries(self, seconds: float, *events: str) -> None:
        """Pretend that homelab wrote these entries of its journal this much earlier."""
        (journal,) = self.home.glob(".local/state/homelab/*/journal.jsonl")
        entries = [json.loads(line) for line in journal.read_text().splitlines() if line]
        for entry in entries:
            if entry["event"] in events:
                entry["at"] -= seconds
        journal.write_text("".join(f"{json.dumps(entry)}\n" for entry in entries))

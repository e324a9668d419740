"""The trial of OOM_GUARD: which apps the kernel kills in a nearly full VM, and for how long SSH has to wait."""

from __future__ import annotations

import re
import shlex
import socket
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import NamedTuple

from real_vm.vm import RealVm
from support.manual import PAGES
from support.scenarios.world import address_of

MIN_TTL_FILE = "/sys/kernel/mm/lru_gen/min_ttl_ms"
_DIRECTORY = "/var/lib/homelab/data/trial"
_APP = f"python3 -S {_DIRECTORY}/app.py"
_SSH_PORT = 2222

_FILE_LOADS = {"copy": "cp large.tar copy.tar", "unpack": "tar -xf large.tar -C unpacked", "read": "cat large.tar"}
_FILE_LOAD_S = 150
"""Each load runs alone, and then all run together, which makes ten minutes."""
_LEAK_LIMIT_S = 120
_USED_SHARE = 0.85
_APPS = 16
"""The apps are small enough for the leak to become the largest process, which is the one that the kernel prefers."""
_INTERPRETER_MIB = 3


class Row(NamedTuple):
    load: str
    used_share: float
    is_guarded: bool
    killed: list[str]
    """The systemd units in which the kernel killed a process."""
    longest_wait_s: float

    def __str__(self) -> str:
        guard = "on" if self.is_guarded else "off"
        setting = f"{self.load:<20} {self.used_share:.0%} used  guard {guard:<4}"
        return f"{setting} SSH {self.longest_wait_s:5.1f} s  killed: {', '.join(self.killed) or 'nobody'}"


class MemoryTrial:
    """Every app and every load is a systemd unit called trial-NAME, so it has a cgroup of its own, as a pod does."""

    def __init__(self, vm: RealVm) -> None:
        self._vm = vm
        self._address = address_of(vm.lab, "pve3")

    def prepare(self) -> None:
        """Write the apps and the large files, and turn on lru_gen, which Debian 12 leaves off."""
        app = Path(__file__).with_name("memory_app.py").read_text()
        self._vm.shell(f"mkdir -p {_DIRECTORY}/unpacked; printf %s {shlex.quote(app)} >{_DIRECTORY}/app.py")
        self._vm.shell(f"cd {_DIRECTORY}; tar -cf large.tar -C / usr; head -c 64M large.tar >program; sync")
        self._vm.shell("echo y >/sys/kernel/mm/lru_gen/enabled")

    def set_guard(self, min_ttl_ms: int) -> None:
        """Turn the guard on or off with the commands in the manual."""
        (commands,) = re.findall(r"```bash\n(echo 'w- .*?)```", PAGES["src/homelab/help/repairs.md"], re.DOTALL)
        self._vm.shell(commands.replace("1000", str(min_ttl_ms)))
        assert self._vm.shell(f"cat {MIN_TTL_FILE}") == str(min_ttl_ms)

    def run_file_loads(self) -> None:
        loops = {name: f"while :; do {line} >/dev/null; done" for name, line in _FILE_LOADS.items()}
        commands = {name: f"timeout {_FILE_LOAD_S} sh -c {shlex.quote(loop)}" for name, loop in loops.items()}
        for name, command in commands.items():
            self._measure({name: command})
        self._measure(commands)

    def run_leak(self) -> Row:
        return self._measure({"leak": f"{_APP} leak {_LEAK_LIMIT_S}"})

    def stop_apps(self) -> None:
        self._vm.shell("systemctl stop 'trial-*'")

    def _measure(self, commands: dict[str, str]) -> Row:
        """Run the commands side by side in a newly filled VM, until all have ended. Print the result."""
        used_share = self._fill_memory()
        is_guarded = self._vm.shell(f"dmesg --clear; cat {MIN_TTL_FILE}") != "0"

        has_ended = threading.Event()
        with ThreadPoolExecutor() as pool:
            longest_wait = pool.submit(self._watch_ssh, has_ended)
            try:
                self._vm.shell("".join(f"{_start(*one, '--wait')} & " for one in commands.items()) + "wait")
            finally:
                has_ended.set()

        killed = re.findall(r"oom-kill:.*task_memcg=\S*/([^/,]+)\.service", self._vm.shell("dmesg"))
        row = Row(", ".join(commands), used_share, is_guarded, killed, longest_wait.result())
        print(row, flush=True)  # noqa: T201
        return row

    def _fill_memory(self) -> float:
        """Start the apps again, because the last load may have killed some. Return the share of memory in use."""
        self.stop_apps()
        self._vm.shell(_start("program", f"{_APP} run program"))
        total_mib, used_mib = self._read_memory_mib()
        size_mib = int(total_mib * _USED_SHARE - used_mib) // _APPS - _INTERPRETER_MIB
        self._vm.shell("; ".join(_start(f"app-{number}", f"{_APP} hold {size_mib}") for number in range(_APPS)))

        self._vm.wait_until(lambda: self._read_memory_mib()[1] > total_mib * (_USED_SHARE - 0.05))
        time.sleep(5)  # the last apps are still growing
        return self._read_memory_mib()[1] / total_mib

    def _read_memory_mib(self) -> tuple[int, int]:
        """Return the VM's memory, and how much of it is not available."""
        sizes_kib = dict(re.findall(r"(\w+): +(\d+)", self._vm.shell("cat /proc/meminfo")))
        total_mib = int(sizes_kib["MemTotal"]) // 1024
        return total_mib, total_mib - int(sizes_kib["MemAvailable"]) // 1024

    def _watch_ssh(self, has_ended: threading.Event) -> float:
        """Connect once a second, and return the longest wait for the greeting, for which sshd starts a program."""
        longest_s = 0.0
        while not has_ended.wait(1):
            started = time.monotonic()
            with socket.create_connection((self._address, _SSH_PORT), 4 * _LEAK_LIMIT_S) as connection:
                connection.recv(1)
            longest_s = max(longest_s, time.monotonic() - started)
        return longest_s


def _start(name: str, command: str, option: str = "") -> str:
    return f"systemd-run -q --collect {option} --unit trial-{name} --working-directory {_DIRECTORY} {command}"

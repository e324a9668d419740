"""The faults that the shell's `lab` command causes, and their way from that command to the emulator's process.

A request is a file, because the path of a Unix socket in a temporary directory can be too long.
"""

from __future__ import annotations

import json
import os
import time
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING

from pvelab.demo.fast_clock import TICK_S

if TYPE_CHECKING:
    from pvelab.lab import Lab

REPLY_TIMEOUT_S = 60


class Refused(Exception):
    """The fault cannot happen. The message gives the reason, and what to do instead."""


def request(folder: Path, action: str, name: str) -> str:
    """Let the emulator in this directory cause a fault, and return what happened. Raises Refused."""
    path = folder / f"{os.getpid()}.request"
    draft = path.with_suffix(".draft")
    draft.write_text(json.dumps([action, name]))
    draft.rename(path)
    deadline = time.monotonic() + REPLY_TIMEOUT_S
    while path.exists():
        if time.monotonic() > deadline:
            raise Refused("the emulator does not respond. Type exit, and start the demo again.")
        time.sleep(TICK_S)
    reply: dict[str, str] = json.loads(path.with_suffix(".reply").read_text())
    if "refusal" in reply:
        raise Refused(reply["refusal"])
    return reply["result"]


class Accidents:
    """Causes faults in the emulator, and remembers how to revive each dead host."""

    def __init__(self, lab: Lab) -> None:
        self._lab = lab
        self._revivals: dict[str, Callable[[], None]] = {}

    def answer_requests(self, folder: Path) -> None:
        """Carry out the waiting requests. Each is deleted once its reply is complete."""
        for path in folder.glob("*.request"):
            action, name = json.loads(path.read_text())
            try:
                reply = {"result": self.cause(action, name)}
            except Refused as refusal:
                reply = {"refusal": str(refusal)}
            path.with_suffix(".reply").write_text(json.dumps(reply))
            path.unlink()

    def cause(self, action: str, name: str) -> str:
        """Apply an action of `lab` to a host or VM, and return what happened. Raises Refused."""
        if action == "kill":
            return self._kill(name)
        if action == "revive":
            return self._revive(name)
        vmid, vm_name = self._find_running_vm(name)
        if action == "hang":
            self._lab.fault("panic", machine=vm_name)
            return f"{vm_name} hangs, but Proxmox still shows it as running."
        self._lab.power_off(vmid)
        if action == "break":
            self._lab.fault("broken-system", vm=vm_name)
            return f"{vm_name} has crashed, and its OS no longer boots."
        return f"{vm_name} has crashed."

    def _kill(self, host: str) -> str:
        hosts = [node.name for node in self._lab.spec.nodes if node.name not in self._revivals]
        if host not in hosts:
            raise Refused(f"{host!r} is not a running host. Running hosts: {_join(hosts)}.")
        self._revivals[host] = self._lab.lasting_fault("node-down", node=host)
        return f"{host} has lost power, along with its VMs."

    def _revive(self, host: str) -> str:
        if host not in self._revivals:
            raise Refused(f"{host!r} is not a dead host. Dead hosts: {_join(list(self._revivals))}.")
        revive = self._revivals.pop(host)
        revive()
        return f"{host} has power again."

    def _find_running_vm(self, name: str) -> tuple[int, str]:
        """Return the VMID and name of the one running VM that has this name, VMID or host."""
        vms = {vmid: vm for vmid, vm in self._lab.snapshot()["vms"].items() if vm["status"] == "running"}
        names = {vmid: vm["config"]["name"] for vmid, vm in vms.items() if "name" in vm["config"]}
        found = [vmid for vmid in names if name in (names[vmid], str(vmid), vms[vmid]["node"])]
        if len(found) != 1:
            count = "several running VMs" if found else "no running VM"
            raise Refused(f"{name!r} matches {count}. Running VMs: {_join(list(names.values()))}.")
        return found[0], names[found[0]]


def _join(names: list[str]) -> str:
    return ", ".join(sorted(names)) or "none"

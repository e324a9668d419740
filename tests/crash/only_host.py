"""The only host's boot disk dies, and its owner follows the runbook and `status`. See `scripts/bench --disasters`."""

from __future__ import annotations

import json
import re
import shlex
from dataclasses import replace
from pathlib import Path

import pytest

from crash.arena import Arena
from pvelab.lab import LabSpec, nodes_called
from support.direct import send_requests_directly
from support.manual import PAGES
from support.quick_start import QuickStart
from support.scenarios.saved_home import FIRST, volume_of

WITH_LVM, WITH_ZFS = nodes_called("2")
SPEC = LabSpec(nodes=(replace(WITH_LVM, storages=(*WITH_LVM.storages, replace(WITH_ZFS.storages[1], name="ssd2"))),))
ADD_NAS = "pvesm add nfs nas --server nas --export /backups --content backup"
ADD_SSD = "pvesm add zfspool ssd2 --pool ssd2/data --sparse 1"
DAYS = ("backup-on-nas", "disks-on-second-ssd", "disks-rebuilt-since-the-backup", "disks-of-three-vms")
FILE = f"{volume_of('web-0')}/file"
PROCEDURE = PAGES["RUNBOOK.md"].partition("\n### Recover your only host\n")[2].partition("\n### ")[0]


class WrongTurn(Exception):
    """A step has failed."""


def recover(arena: Arena, day: str) -> tuple[list[str], str]:
    """Play one of DAYS, and return the owner's steps and what went wrong, or ""."""
    arena.begin("bare")
    with pytest.MonkeyPatch.context() as patch, QuickStart(arena.lab, arena.clock, arena.home, patch=patch) as home:
        send_requests_directly(patch)
        has_disks = day.startswith("disks")
        newest = _live(home, day, has_disks=has_disks)
        home.reinstall_host("pve1", spared="ssd2" if has_disks else "")

        owner = Owner(home)
        try:
            owner.follow_runbook([ADD_NAS, ADD_SSD] if has_disks else [ADD_NAS])
        except WrongTurn as turn:
            return owner.steps, str(turn)
        return owner.steps, _check(home, newest)


def _live(home: QuickStart, day: str, *, has_disks: bool) -> str:
    """Build the home, back up its app, and write to it again. Return the newest content that will survive."""
    lab = home.lab
    if not has_disks:
        lab.shell("pve1", "pvesm set ssd2 --disable 1")
    home.create(init=("--vms-per-node", "3") if day == "disks-of-three-vms" else ())
    lab.fault("pod-on", node=FIRST, kind="local-path")
    lab.shell(FIRST, f"mkdir -p {volume_of('web-0')}; echo backed-up > {FILE}; sync")
    lab.shell("pve1", f"{ADD_NAS}; vzdump 100 --storage nas")

    lab.shell(FIRST, f"echo latest > {FILE}; sync")
    if day == "disks-rebuilt-since-the-backup":
        home.must("rebuild", FIRST, "--yes")
    return "latest" if has_disks else "backed-up"


class Owner:
    """Someone who types what the runbook says, and nothing else."""

    def __init__(self, home: QuickStart) -> None:
        self.home = home
        self.steps: list[str] = []

    def follow_runbook(self, storage_commands: list[str]) -> None:
        for line in re.findall(r"^(?:ssh-|homelab ).*$", PROCEDURE, re.MULTILINE):
            self.type(line)
        for line in storage_commands:
            self.type(line)

        (recovery,) = re.findall(r"`(homelab .*?)`", PROCEDURE)
        self.type(recovery)
        state = json.loads(self.type("homelab status --json"))
        self.type(state["nodes"][0]["backup"]["command"])  # the owner's own job

    def type(self, line: str) -> str:
        """Run a command where it belongs, and return its output. Raises WrongTurn."""
        lab = self.home.lab
        self.steps.append(line if len(line) < 100 else f"{line[:40]} ... {line[-55:]}")
        if line.startswith("homelab"):
            return self._run_homelab(shlex.split(line)[1:])
        if line.startswith("ssh-keygen"):  # the emulator's known_hosts is shared, so `trust` meets the old key
            return ""
        if line.startswith("ssh-copy-id"):
            key = Path(lab.env["SSH_PUBKEY_PATH"]).read_text(encoding="utf-8").strip()
            return lab.shell("pve1", f"mkdir -p /root/.ssh; echo {key} >> /root/.ssh/authorized_keys")
        if line.startswith("sleep"):
            return lab.shell("pve1", "; ".join(["sleep 1"] * int(line.split()[1])))
        return lab.shell("pve1", re.sub(r"^ssh .*?root@\S+ ", "", line))

    def _run_homelab(self, words: list[str]) -> str:
        run = self.home.laptop(*words, typed="y\n" * 3)
        may_fail = words in (["trust"], ["status"])  # both report that the VM is gone
        offers_undo = "homelab undo" in run.text  # after a rebuild, the previous OS disk is only an empty one
        misleads = words[:1] == ["init"] and "homelab recover" not in run.out  # a run would create an empty VM
        if (run.exit_code and not may_fail) or offers_undo or misleads:
            raise WrongTurn(f"$ homelab {' '.join(words)}\n{run.text}")
        return run.out


def _check(home: QuickStart, newest: str) -> str:
    """Return the evidence unless the app's file, the schedule, the backup job and the disk's options are back."""
    runs = home.tick()
    status = home.laptop("status", "--json")
    state = json.loads(status.out)
    found = (
        home.lab.shell(FIRST, f"cat {FILE} || true").strip(),
        [run.exit_code for run in runs],
        state["self_repair"]["state"],
        state["is_healthy"],
        all(node["backup"]["jobs"] for node in state["nodes"]),
        all("discard=on" in vm["config"]["scsi0"] for vm in home.lab.snapshot()["vms"].values()),
    )
    return "" if found == (newest, [0], "on", True, True, True) else f"{found}\n{home.laptop('status').text}"

"""How unfinished writes on nodes that are no longer configured are reported, and when they are forgotten."""

from __future__ import annotations

from pathlib import Path

import pytest

from homelab.clients.proxmox.client import Proxmox
from homelab.clients.proxmox.connection import NodeConnection
from homelab.clients.write_lock import NoLock
from homelab.errors import NotThere, Unreachable
from homelab.model import VmCreation
from homelab.model.settings import Via
from homelab.state.journal import Journal, record_creation
from homelab.vm_manager.unfinished_writes import warn_of_removed_nodes
from support.clock import SteppingClock
from support.fake_transport import Answers, FakeTransport

CREATION = "POST /nodes/pve9/qemu"
CONFIG = "GET /nodes/pve9/qemu/107/config"
CONTENT = "GET /nodes/pve9/storage/local/content"
TASKS = "GET /nodes/pve9/tasks"
GONE = NotThere("GET", "Configuration file does not exist", status=500)
RUNNING = {"upid": "UPID:x", "type": "qmcreate", "id": "107", "user": "root@pam", "starttime": 1}
MEMBERS = [{"type": "node", "name": "pve1", "ip": "192.0.2.1", "online": 1, "local": 1}]
WITH_PVE9 = [*MEMBERS, {"type": "node", "name": "pve9", "ip": "192.0.2.9", "online": 1, "local": 0}]


def disk(volume: str) -> dict[str, object]:
    return {"volid": volume, "content": "images", "size": 1, "vmid": 107}


def looked_at(path: Path, answers: Answers, what: str, vmid: int = 107, upid: str = "") -> tuple[list[str], bool]:
    """Return the report about an unfinished write on pve9, and whether the write is still open."""
    clock = SteppingClock()
    journal = Journal(path, clock)
    number = journal.begin(what, "pve9", vmid)
    if upid:
        journal.note("sent", number=number, upid=upid)
    journal.begin("PUT /nodes/pve1/qemu/100/config", "pve1", 100)
    record_creation(journal, VmCreation("pve9", 107, "local", ("local:107/mine.raw",)))
    transport = FakeTransport({"GET /cluster/status": WITH_PVE9, TASKS: [], **answers})
    pve = Proxmox({"pve1": NodeConnection("pve1", transport, transport, Via.API, lambda *_: None)}, clock, NoLock())
    told: list[str] = []
    warn_of_removed_nodes(pve, journal, lambda problem: told.append(problem.text), {"pve1"})
    assert "pve1" in {intent.node for intent in journal.list_unanswered_writes()}
    return told, "pve9" in {intent.node for intent in journal.list_unanswered_writes()}


@pytest.mark.parametrize(
    ("answers", "what", "vmid"),
    [
        ({"GET /cluster/status": MEMBERS}, CREATION, 107),
        ({CONFIG: {"name": "k3s-vm-pve9", "tags": "homelab"}}, "PUT /nodes/pve9/qemu/107/config", 107),
        ({CONFIG: GONE}, "DELETE /nodes/pve9/qemu/107", 107),
        ({CONFIG: GONE, CONTENT: [disk("local:107/mine.raw")]}, CREATION, 107),
        ({CONFIG: GONE, CONTENT: []}, CREATION, 107),
        ({}, "POST /nodes/pve9/storage/local/download-url", 0),
    ],
    ids=["no-such-node", "vm-is-whole", "vm-is-gone", "nothing-left", "no-disk-at-all", "download"],
)
def test_work_that_proxmox_shows_as_finished_is_forgotten(
    tmp_path: Path, answers: Answers, what: str, vmid: int
) -> None:
    assert looked_at(tmp_path / "journal.jsonl", answers, what, vmid) == ([], False)


@pytest.mark.parametrize(
    ("answers", "upid", "said"),
    [
        ({TASKS: [RUNNING]}, "", "To list the running tasks, run:\n  pvesh get /nodes/pve9/tasks --source active"),
        (
            {"GET /nodes/pve9/tasks/UPID:x/status": {"status": "running"}},
            "UPID:x",
            "Wait for its Proxmox task to finish",
        ),
        ({CONFIG: {"lock": "create"}}, "", "set NODE_n=pve9 and run homelab again"),
        (
            {CONFIG: GONE, CONTENT: [disk("local:107/x.raw")]},
            "",
            "left behind, run on pve9:\n  pvesm free local:107/x.raw",
        ),
        (
            {TASKS: Unreachable("pve9", "no route", "")},
            "",
            "no route\nThis warning stops when the host responds or leaves the Proxmox cluster.",
        ),
    ],
    ids=["task", "known-task", "half-made", "disks", "off"],
)
def test_unfinished_work_is_reported_with_its_fix(tmp_path: Path, answers: Answers, upid: str, said: str) -> None:
    (told,), is_open = looked_at(tmp_path / "journal.jsonl", answers, CREATION, upid=upid)

    assert told.startswith(
        "pve9: an earlier run did not finish the creation of VM 107, and the host is no longer in .env"
    )
    assert said in told
    assert is_open


@pytest.mark.parametrize(
    ("what", "vmid", "said"),
    [
        (CREATION, 107, "creation of VM 107"),
        ("POST /nodes/pve9/qemu/107/status/start", 107, "start of VM 107"),
        ("PUT /nodes/pve9/qemu/107/config", 107, "change of VM 107"),
        ("DELETE /nodes/pve9/qemu/107", 107, "deletion of VM 107"),
        ("unlocking VM 107", 107, "unlocking VM 107"),
        ("POST /nodes/pve9/storage/local/download-url", 0, "download of a file"),
        ("DELETE /nodes/pve9/storage/local/content/local:import/noble.qcow2", 0, "deletion of a file"),
    ],
)
def test_unfinished_write_is_described_in_words(tmp_path: Path, what: str, vmid: int, said: str) -> None:
    away = {"GET /cluster/status": Unreachable("pve1", "no route", "")}

    (told,), _ = looked_at(tmp_path / "journal.jsonl", away, what, vmid)

    assert told.startswith(f"pve9: an earlier run did not finish the {said}, and the host is no longer in .env")


def test_possibly_partial_file_is_reported_once(tmp_path: Path) -> None:
    (told,), is_open = looked_at(tmp_path / "journal.jsonl", {}, "upload of local:import/noble.qcow2", 0)

    assert "on pve9:\n  ls -A $(dirname $(pvesm path local:import/noble.qcow2))" in told
    assert not is_open

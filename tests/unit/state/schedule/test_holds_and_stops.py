"""Holds and stops have files of their own, and those that earlier versions kept in delays.json are still read.

OLD_DELAYS was written by homelab 1.16.0. Never edit it to make a test pass.
"""

import json
from pathlib import Path
from types import ModuleType
from typing import Any, NamedTuple

import pytest

from homelab.model.announced_stop import AnnouncedStop
from homelab.model.hold import SILENT_HOST, HeldWork, Hold
from homelab.runtime import private_files
from homelab.state.schedule import delays, holds, stops
from homelab.state.schedule.delays import Delay

NOW = 1_800_000_000.0
OLD_DELAYS = (
    b'{"condition:vm3": {"since": 1799999400.0, "kind": "away", "problems": []}, '
    b'"stop:vm1": {"since": 1799996400.0, "kind": "uuid-1", "problems": []}, '
    b'"stop:vm2": {"since": 1799992800.0, "kind": "", "problems": []}, '
    b'"held-since:vm1": {"since": 1799222400.0, "kind": "renewal", "problems": []}, '
    b'"held:vm1": {"since": 1799999940.0, "kind": "CORDON", "problems": [{"vm": "vm1", "status": "skipped", '
    b'"what": "", "why": "it is cordoned", "cure": ""}]}, '
    b'"held-since:vm2": {"since": 1799992800.0, "kind": "start", "problems": []}, '
    b'"held:vm2": {"since": 1799999880.0, "kind": "SILENT_HOST", "problems": [{"vm": "vm2", "status": "skipped", '
    b'"what": "", "why": "its host does not respond", "cure": "Run:\\n  homelab start pve2"}]}}\n'
)
CONDITION = {"condition:vm3": Delay(NOW - 600, "away")}
HOLDS = {
    "vm1": Hold(HeldWork.RENEWAL, "CORDON", "it is cordoned", "", NOW - 9 * 86_400, NOW - 60),
    "vm2": Hold(
        HeldWork.START, SILENT_HOST, "its host does not respond", "Run:\n  homelab start pve2", NOW - 7200, NOW - 120
    ),
}
STOPS = {"vm1": AnnouncedStop(NOW - 3600, "uuid-1"), "vm2": AnnouncedStop(NOW - 7200, "")}
HOLDS_FILE = (
    b'{"vm1": {"work": "renewal", "sign": "CORDON", "why": "it is cordoned", "cure": "", '
    b'"since": 1799222400.0, "seen_at": 1799999940.0}, '
    b'"vm2": {"work": "start", "sign": "SILENT_HOST", "why": "its host does not respond", '
    b'"cure": "Run:\\n  homelab start pve2", "since": 1799992800.0, "seen_at": 1799999880.0}}\n'
)
STOPS_FILE = b'{"vm1": {"since": 1799996400.0, "uuid": "uuid-1"}, "vm2": {"since": 1799992800.0, "uuid": ""}}\n'


class Kind(NamedTuple):
    store: ModuleType
    records: dict[str, Any]
    file: str
    content: bytes

    @property
    def only_second(self) -> dict[str, Any]:
        return {"vm2": self.records["vm2"]}


class Killed(BaseException):
    pass


@pytest.fixture(params=["holds", "stops"])
def kind(request) -> Kind:
    if request.param == "holds":
        return Kind(holds, HOLDS, "holds.json", HOLDS_FILE)
    return Kind(stops, STOPS, "stops.json", STOPS_FILE)


@pytest.fixture
def old_dir(tmp_path) -> Path:
    (tmp_path / "delays.json").write_bytes(OLD_DELAYS)
    return tmp_path


def read_files(directory: Path) -> dict[str, bytes]:
    return {path.name: path.read_bytes() for path in directory.iterdir()}


def test_records_are_written_to_their_own_file_and_read_back(tmp_path, kind):
    kind.store.update(tmp_path, NOW, kind.records)

    assert read_files(tmp_path) == {kind.file: kind.content}
    assert kind.store.read(tmp_path, NOW) == kind.records


def test_records_of_an_earlier_version_are_read_completely(old_dir, kind):
    assert kind.store.read(old_dir, NOW) == kind.records


def test_nothing_is_written_while_nothing_changes(old_dir, kind):
    kind.store.update(old_dir, NOW, {**kind.records, "vm3": None})

    assert read_files(old_dir) == {"delays.json": OLD_DELAYS}


def test_old_records_survive_an_update_of_the_delays(old_dir, kind):
    delays.update(old_dir, NOW, {"renewal": Delay(NOW)})

    assert kind.store.read(old_dir, NOW) == kind.records


def test_first_change_moves_the_old_records_and_keeps_all_others(old_dir):
    holds.update(old_dir, NOW, {"vm3": HOLDS["vm1"]})
    assert stops.read(old_dir, NOW) == STOPS
    stops.update(old_dir, NOW, {"vm3": STOPS["vm1"]})

    assert holds.read(old_dir, NOW) == {**HOLDS, "vm3": HOLDS["vm1"]}
    assert stops.read(old_dir, NOW) == {**STOPS, "vm3": STOPS["vm1"]}
    assert delays.read(old_dir, NOW) == CONDITION


def test_cleared_records_do_not_come_back_even_if_the_new_file_is_lost(old_dir, kind):
    kind.store.update(old_dir, NOW, {"vm1": None})
    assert kind.store.read(old_dir, NOW) == kind.only_second

    kind.store.update(old_dir, NOW, {"vm2": None})
    assert kind.store.read(old_dir, NOW) == {}

    (old_dir / kind.file).unlink()
    assert kind.store.read(old_dir, NOW) == {}


@pytest.mark.parametrize("finished_writes", [0, 1])
def test_killed_update_loses_nothing_and_the_next_one_completes_it(old_dir, kind, monkeypatch, finished_writes):
    write = private_files.write_atomically
    written = []

    def write_until_killed(path, content):
        if len(written) == finished_writes:
            raise Killed
        write(path, content)
        written.append(path)

    with monkeypatch.context() as patch, pytest.raises(Killed):
        patch.setattr(private_files, "write_atomically", write_until_killed)
        kind.store.update(old_dir, NOW, {"vm1": None})
    assert kind.store.read(old_dir, NOW) == kind.records

    kind.store.update(old_dir, NOW, {"vm1": None})
    assert kind.store.read(old_dir, NOW) == kind.only_second


def test_what_an_earlier_version_has_written_in_between_takes_precedence(tmp_path, kind):
    kind.store.update(tmp_path, NOW, {"vm1": kind.records["vm2"], "vm3": kind.records["vm2"]})
    (tmp_path / "delays.json").write_bytes(OLD_DELAYS)

    assert kind.store.read(tmp_path, NOW) == {**kind.records, "vm3": kind.records["vm2"]}


@pytest.mark.parametrize("damage", [b"", b"\xff\0", b"[1]", b"null", OLD_DELAYS[:-40], HOLDS_FILE[:-40]])
@pytest.mark.parametrize("is_old", [True, False])
def test_damaged_file_has_no_records_and_does_not_prevent_new_ones(tmp_path, kind, damage, is_old):
    (tmp_path / ("delays.json" if is_old else kind.file)).write_bytes(damage)
    assert kind.store.read(tmp_path, NOW) == {}

    kind.store.update(tmp_path, NOW, kind.records)
    assert kind.store.read(tmp_path, NOW) == kind.records


@pytest.mark.parametrize("damage", [{"since": "soon"}, {"since": None}, {"since": 10**400}, {"since": NOW + 1}])
@pytest.mark.parametrize("is_old", [True, False])
def test_record_that_is_damaged_or_from_the_future_does_not_hide_the_others(tmp_path, kind, damage, is_old):
    entries = json.loads(OLD_DELAYS if is_old else kind.content)
    damaged = {key: fields | damage if key.endswith("vm1") else fields for key, fields in entries.items()}
    (tmp_path / ("delays.json" if is_old else kind.file)).write_text(json.dumps(damaged))

    assert kind.store.read(tmp_path, NOW) == kind.only_second


@pytest.mark.parametrize(
    ("intact", "damaged"),
    [
        (b'"held:vm1"', b'"other"'),
        (b'"held-since:vm1"', b'"other"'),
        (b"renewal", b"?"),
        (b"1799999940", b"1900000000"),
    ],
    ids=["no-sighting", "no-beginning", "unknown-work", "seen-in-the-future"],
)
def test_old_hold_needs_both_of_its_entries(tmp_path, intact, damaged):
    (tmp_path / "delays.json").write_bytes(OLD_DELAYS.replace(intact, damaged))

    assert holds.read(tmp_path, NOW) == {"vm2": HOLDS["vm2"]}

"""What a finished recovery writes into the VMs' notes."""

from unittest.mock import Mock

import pytest

from homelab.errors import Unreachable
from homelab.model import Facts
from homelab.model.settings import ScheduleConfig
from homelab.model.vm_record import ShrunkMemory
from homelab.operations.recover import aftermath
from homelab.state.records.recovery_progress import Progress
from support.changes import replace
from unit.backup_home import FIRST, NAS, BackupHome
from unit.recorded import record_in

DEAD_HOST = Progress((), {"k3s-vm-pve3": "pve3"}, {"pve3": ()})


@pytest.fixture
def home(tmp_path, monkeypatch):
    home = BackupHome(tmp_path, values={"memory": "4096"})
    home.offline = ["pve3"]
    checker = Mock(aftermath.VMHealthChecker)
    checker.observe.side_effect = lambda: Facts(tuple(home.nodes), home.open().result.plan.k3s)
    monkeypatch.setattr(aftermath, "K3sManager", lambda _: home.k3s)
    monkeypatch.setattr(aftermath, "VMHealthChecker", lambda *_: checker)
    return home


def read_notes(home):
    return record_in(home.pve.set_vm.call_args.args[2]["description"] if home.pve.set_vm.called else "")


@pytest.mark.parametrize(
    ("schedule", "words"),
    [
        (ScheduleConfig("pve1", public_key="ssh-ed25519 KEY homelab-schedule-1"), "without waiting for the night."),
        (ScheduleConfig(), "backup --volumes"),
    ],
)
def test_vm_whose_backups_have_died_with_the_host_is_marked_and_named(home, schedule, words):
    home.settings = replace(home.settings, schedule=schedule)

    hint = aftermath.record(home.open(), DEAD_HOST)

    assert (hint.startswith(f"No backup of {FIRST} is left on your hosts."), hint.endswith(words)) == (True, True)
    assert read_notes(home).backups_lost_at == home.clock.now()


@pytest.mark.parametrize(
    "arrange",
    [
        pytest.param(lambda home: home.save(99), id="it has a backup"),
        pytest.param(lambda home: home.volumes.clear(), id="it has no data"),
        pytest.param(lambda home: home.offline.append("pve2"), id="another host is only offline"),
        pytest.param(lambda home: home.storages["pve1"].append(NAS._replace(is_active=False)), id="so is the NAS"),
        pytest.param(lambda home: home.change_backup_settings(covers_volumes=False), id="the owner wants none"),
    ],
)
def test_vm_is_not_marked_unless_it_needs_a_backup_and_certainly_has_none(home, arrange):
    arrange(home)

    assert (aftermath.record(home.open(), DEAD_HOST), read_notes(home).backups_lost_at) == ("", None)


@pytest.mark.parametrize(("former_mib", "noted"), [(8192, ShrunkMemory(8192, 4096)), (4096, None)])
def test_former_memory_is_noted_only_if_the_vm_has_less_now(home, former_mib, noted):
    aftermath.record(home.open(), Progress((), {FIRST: "pve1"}, {}, memory_mib={FIRST: former_mib}))

    assert read_notes(home).shrunk_memory == noted


def test_notes_that_cannot_be_written_do_not_fail_the_recovery(home):
    home.pve.set_vm.side_effect = Unreachable("pve1", "no route")
    opened = home.open()

    assert aftermath.record(opened, DEAD_HOST) == ""
    assert opened.report.warn.call_args.args[0].what == "cannot record what the VMs have lost"

"""`backup --volumes` says why a VM gets no archive, and how far a backup has come."""

from contextlib import nullcontext
from unittest.mock import Mock

import pytest

from homelab.errors import Failed, Locked, Problem, Refused, Unreachable
from homelab.health_checker import VMHealthChecker
from homelab.model import Facts
from homelab.operations.backup import volumes
from homelab.report import Report
from support.changes import replace
from unit.backup_home import FIRST, JOB, NAS, NIGHT, SECOND, BackupHome, task, volume


class Home(BackupHome):
    """Each run of the command shares one report, and observes the home as it is then."""

    k3s_problem = None

    def connect(self, *, is_dry_run):
        return nullcontext(replace(self.open(is_dry_run=is_dry_run), report=self.report))

    def observe(self):
        return Facts(tuple(self.nodes), self.open().result.plan.k3s._replace(problem=self.k3s_problem))

    def run_when_started(self, happen):
        """Let the unit run once it is started, and call `happen` whenever the command then asks for the progress."""

        def start(_host, words):
            self.pve.has_nightly_backup.return_value |= words[0] == "systemd-run"

        def read_log(*_):
            happen()
            return [
                "INFO: 2 of 3 disks (ok)",
                "INFO:   4% (2.0 GiB of 50.0 GiB) in 3s",
                "INFO:  12% (6.0 GiB of 50.0 GiB)",
            ]

        def list_tasks(*_, is_active=False, **__):
            return [task(100), *self.active_tasks] if is_active and self.pve.has_nightly_backup.return_value else []

        self.pve.run_backup_command.side_effect = start
        self.pve.task_log.side_effect = read_log
        self.pve.tasks.side_effect = list_tasks
        self.pve.cancel_nightly_backup.side_effect = lambda *_: self.end_unit()

    def end_unit(self):
        self.pve.has_nightly_backup.return_value = False


@pytest.fixture
def home(tmp_path, monkeypatch):
    home = Home(tmp_path, NAS)
    home.report = Report()
    monkeypatch.setattr(volumes, "K3sManager", lambda _: home.k3s)
    monkeypatch.setattr(volumes, "VMHealthChecker", lambda *_: Mock(VMHealthChecker, observe=home.observe))
    monkeypatch.setattr(volumes, "diagnose", lambda _context, _k3s, facts: facts)
    monkeypatch.setattr(volumes, "settle_unfinished", lambda *_: False)
    return home


def change_block(home, **changes):
    home.nodes[0] = home.nodes[0]._replace(config=home.nodes[0].config._replace(**changes))


def test_recent_archive_of_the_owners_job_lacks_todays_files_so_it_replaces_nothing(home, capsys, monkeypatch):
    steps = []
    monkeypatch.setattr(Report, "progress", lambda _, step: steps.append(step))
    home.jobs = [JOB]
    home.save(100, "nas", is_ours=False)
    home.run_when_started(lambda: (home.save(NIGHT, "nas"), home.end_unit()))

    assert volumes.run(home.connect) == 0
    assert (steps, f"The backup of {FIRST} is on pve1, in nas:" in capsys.readouterr().out) == (
        ["12% of its disks read"],
        True,
    )


@pytest.mark.parametrize("is_dry_run", [False, True])
@pytest.mark.parametrize("trouble", ["VOLUME_BACKUPS_1=off", "not a Ready node", "cannot be read"])
def test_vm_with_data_that_cannot_be_backed_up_fails_the_command(home, capsys, trouble, is_dry_run):
    change_block(home, has_volume_backups=False if "=off" in trouble else None)
    home.members[0] = home.members[0]._replace(is_ready="Ready" not in trouble)
    if trouble == "cannot be read":
        home.add_second_vm(is_off=True)
        home.volumes = [volume(nodes=(SECOND,))]

    with home.connect(is_dry_run=True) as context:
        assert (volumes.preview(context) if is_dry_run else volumes.run(home.connect)) == 1
    assert (trouble in capsys.readouterr().err, home.commands) == (True, [])


@pytest.mark.parametrize("block", [{"is_enabled": False}, {"has_volume_backups": False}])
def test_vms_without_data_are_no_failure(home, capsys, monkeypatch, block):
    monkeypatch.setattr(volumes.need, "find_least_survival", lambda *_: volumes.Survival.DRIVE)  # an only server
    change_block(home, **block)
    home.add_second_vm(is_off=True)
    home.volumes = []

    assert (volumes.run(home.connect), capsys.readouterr().out) == (0, "No VM has volumes to back up.\n")


def test_dry_run_prints_only_json(home, capsys):
    home.report = Report(is_json=True)

    with home.connect(is_dry_run=True) as context:
        assert volumes.preview(context) == 0
    assert capsys.readouterr().out.startswith('{\n  "exit_code": 0,\n  "dry_run": true,')


def test_nothing_is_known_to_have_no_data_while_k3s_is_down(home):
    home.k3s_problem = Problem("down")

    with pytest.raises(Failed, match="cannot tell which VMs have volumes"):
        volumes.run(home.connect)


def test_refused_start_is_the_reason(home, capsys):
    def refuse(_host, words):
        if words[0] == "systemd-run":
            raise Refused("systemd-run", "no memory", status=1)

    home.pve.run_backup_command.side_effect = refuse

    assert (volumes.run(home.connect), "no memory" in capsys.readouterr().err) == (1, True)


def test_backup_makes_way_for_the_owners_job(home, capsys):
    home.run_when_started(lambda: home.active_tasks.append(task(100, vmid="900")))

    assert (volumes.run(home.connect), "has made way" in capsys.readouterr().err) == (1, True)
    home.pve.cancel_nightly_backup.assert_called_once()


def test_lost_connection_is_no_success(home, capsys):
    def lose_connection():
        home.pve.has_nightly_backup.side_effect = Unreachable("pve1", "no route")

    home.run_when_started(lose_connection)

    assert (volumes.run(home.connect), "It may still finish" in capsys.readouterr().err) == (1, True)


def test_backup_that_ctrl_c_cannot_stop_gets_the_command_that_does(home, capsys):
    home.run_when_started(Mock(side_effect=KeyboardInterrupt))
    home.pve.cancel_nightly_backup.side_effect = Locked("another run is in progress")

    with pytest.raises(KeyboardInterrupt):
        volumes.run(home.connect)
    assert "systemctl stop homelab-backup-107" in capsys.readouterr().err


def test_ctrl_c_leaves_the_backup_of_another_alone(home):
    home.pve.tasks.side_effect = [[task(100)], KeyboardInterrupt]

    with pytest.raises(KeyboardInterrupt):
        volumes.run(home.connect)
    home.pve.cancel_nightly_backup.assert_not_called()

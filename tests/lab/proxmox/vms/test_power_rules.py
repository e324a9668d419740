"""Power, template and clone cases that have no recording, according to the source code of qemu-server."""

from __future__ import annotations

import pytest

from replay.stage import Stage

VM = "/nodes/pve1/qemu/100"


@pytest.fixture
def stage(stage: Stage) -> Stage:
    stage.as_root("POST", "/nodes/pve1/qemu", {"vmid": "100", "memory": "64", "scsi0": "local:1"})
    return stage


def _start(stage: Stage, *, paused: bool = False, lock: str = "") -> None:
    stage.as_root("POST", f"{VM}/status/start", {})
    if paused:
        stage.as_root("POST", f"{VM}/status/suspend", {})
    if lock:
        stage.as_root("PUT", f"{VM}/config", {"lock": lock})


def test_shutdown_gives_up_on_a_guest_that_never_finishes(stage: Stage, monkeypatch: pytest.MonkeyPatch) -> None:
    _start(stage)
    guests = stage.look(lambda world: world.guests)
    monkeypatch.setattr(guests, "obeys_acpi", lambda _vm: True)
    monkeypatch.setattr(guests, "is_stopping_services", lambda _vm: True)

    assert stage.outcome("POST", f"{VM}/status/shutdown", timeout="20")[0] == "VM quit/powerdown failed - got timeout"


def test_forced_shutdown_of_a_paused_vm_cuts_its_power(stage: Stage) -> None:
    _start(stage, paused=True)
    assert stage.outcome("POST", f"{VM}/status/shutdown", forceStop="1") == ("OK", [])
    assert stage.ask("GET", f"{VM}/status/current").json["data"]["status"] == "stopped"


def test_forced_shutdown_of_a_paused_vm_prints_a_notice_on_the_command_line(stage: Stage) -> None:
    _start(stage, paused=True)
    ran = stage.shell(["qm", "shutdown", "100", "--forceStop", "1"])
    assert (ran.exit_code, ran.err) == (0, "VM is paused - stop instead of shutdown\n")


@pytest.mark.parametrize(("lock", "outcome"), [("backup", "OK"), ("migrate", "VM is locked (migrate)")])
def test_only_a_backup_lock_allows_pause_and_resume(stage: Stage, lock: str, outcome: str) -> None:
    _start(stage, lock=lock)
    assert stage.outcome("POST", f"{VM}/status/suspend")[0] == outcome
    stage.look(lambda world: setattr(world.vms[100], "qmp", "paused"))
    assert stage.outcome("POST", f"{VM}/status/resume")[0] == outcome


def test_running_vm_is_resumed_whatever_its_lock(stage: Stage) -> None:
    _start(stage, lock="migrate")
    assert stage.outcome("POST", f"{VM}/status/resume") == ("OK", [])


@pytest.mark.parametrize("name", ["force-cpu", "migration_network"])
def test_token_may_not_start_with_roots_options(stage: Stage, name: str) -> None:
    given = {"migration_network": "192.0.2.0/24"}.get(name, "x")
    reply = stage.ask("POST", f"{VM}/status/start", params={name: given})
    assert reply.json["errors"] == {name: "Only root may use this option."}


def test_locked_vm_is_refused_as_a_template_immediately(stage: Stage) -> None:
    stage.as_root("PUT", f"{VM}/config", {"lock": "backup"})
    assert stage.outcome("POST", f"{VM}/template") == ("VM is locked (backup)", [])


def test_vm_with_snapshots_cannot_become_a_template(stage: Stage) -> None:
    stage.as_root("PUT", f"{VM}/config", {"delete": "scsi0"})
    stage.as_root("POST", f"{VM}/snapshot", {"snapname": "one"})
    assert stage.outcome("POST", f"{VM}/template")[0] == "unable to create template, because VM contains snapshots"


def test_vm_does_not_start_with_a_disk_that_it_has_twice(stage: Stage) -> None:
    """Seen with QEMU 7.2, for a file and for a block device."""
    disk = stage.ask("GET", f"{VM}/config").json["data"]["scsi0"].partition(",")[0]
    stage.as_root("PUT", f"{VM}/config", {"scsi1": disk})
    outcome, log = stage.outcome("POST", f"{VM}/status/start")
    assert outcome == "start failed: QEMU exited with code 1"
    assert log[0].endswith('Failed to get "write" lock')
    stage.as_root("PUT", f"{VM}/config", {"delete": "scsi1"})
    assert "unused0" not in stage.ask("GET", f"{VM}/config").json["data"]
    assert stage.outcome("POST", f"{VM}/status/start") == ("OK", [])


@pytest.mark.parametrize(("vcpus", "outcome"), [("2", "OK"), ("3", "start failed: QEMU exited with code 1")])
def test_vm_does_not_start_with_more_vcpus_than_cores(stage: Stage, vcpus: str, outcome: str) -> None:
    stage.as_root("PUT", f"{VM}/config", {"cores": "2", "vcpus": vcpus})
    ended, log = stage.outcome("POST", f"{VM}/status/start")
    assert ended == outcome
    assert ("maxcpus must be equal to or greater than smp" in "".join(log)) == (outcome != "OK")

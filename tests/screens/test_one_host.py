"""The quick start on a single host, which also runs the schedule."""

import shutil

import pytest

from pvelab.lab import Lab, LabSpec, nodes_called
from support.clock import SteppingClock
from support.scenarios import world
from support.screens import PARTLY, read_day


@pytest.fixture
def shared_clock():
    return SteppingClock()


@pytest.fixture
def lab(shared_clock, tmp_path):
    with Lab(LabSpec(nodes=nodes_called("pve1")), folder=tmp_path / "lab", clock=shared_clock) as started:
        yield started


def test_healthy(home, screens):
    home.tick(10, every=10)

    day = read_day(home)

    assert (day.urgent_alerts, day.exit_code) == ("", 0)
    assert day.text == screens


def test_crash(lab, home, screens):
    old_os = home.os_of("pve1")
    home.crash("pve1")
    home.tick()
    assert world.nodes_with_running_vm(lab) == ["pve1"]

    day = read_day(home)

    assert (home.os_of("pve1"), day.urgent_alerts, day.exit_code) == (old_os, "", 0)
    assert day.text == screens


def test_broken_os(home, screens):
    old_os = home.os_of("pve1")
    home.break_os("pve1")
    home.tick(120, every=15, until=lambda: home.os_of("pve1") != old_os)
    assert home.os_of("pve1") != old_os

    day = read_day(home)

    assert day.exit_code == 0
    assert day.text == screens


def test_full_disk(lab, home, screens):
    lab.fault("guest-disk-full", machine="k3s-vm-pve1")
    home.tick(18, every=6)

    day = read_day(home)

    assert "full" in day.urgent_alerts
    assert day.text == screens


def test_full_storage_pauses_the_vm(lab, home, screens):
    old_os = home.os_of("pve1")
    lab.fault("storage-full", node="pve1", storage="local-lvm")
    lab.fault("vm-state", vmid=100, state="io-error")
    home.tick(12, every=6)

    day = read_day(home)

    assert "local-lvm" in day.urgent_alerts
    assert (home.os_of("pve1"), day.exit_code) == (old_os, 1)
    assert day.text == screens


def test_dead_drive(lab, home, screens):
    # The steps would name any other key by its path, which differs in each test.
    (home.laptop_home / ".ssh").mkdir(exist_ok=True)
    shutil.copy(home.settings["SSH_KEY_PATH"], home.laptop_home / ".ssh/id_ed25519")
    home.set(SSH_KEY_PATH=None)
    home.must()
    lab.shell("pve1", "pvesm add dir spare --path /mnt/spare --content images")
    lab.fault("drive-dies", node="pve1", storage="local-lvm")
    home.tick(12, every=6)

    day = read_day(home)

    assert "storage local-lvm" in day.urgent_alerts
    assert day.exit_code == 1
    assert day.text == screens


def test_deleted_token(lab, home, screens):
    token_id = home.settings["API_TOKEN"].partition("=")[0]
    lab.shell("pve1", f"pveum user token remove {token_id.replace('!', ' ')}")
    home.tick(10, every=10)

    day = read_day(home)

    assert (day.urgent_alerts, day.exit_code) == ("", 1), (
        "only the laptop fails, because the schedule has its own token"
    )
    assert day.text == screens


def test_full_data_disk_and_undelivered_alerts(lab, home, screens):
    home.receiver.status = 503
    lab.fault("data-disk-full", volume=world.vm_on(lab, "pve1")[1]["config"]["scsi20"].partition(",")[0])
    home.tick(18, every=6)
    assert home.taken(), "the schedule has tried to send the alert"

    day = read_day(home)

    assert day.exit_code == PARTLY
    assert day.text == screens


def test_vm_that_keeps_hanging(lab, home, screens):
    for minutes in (90, 90, 90, 21 * 60):
        home.tick(minutes, every=minutes)
        lab.fault("starved", machine="k3s-vm-pve1")
        home.tick(24, every=12)
    home.tick(60, every=60)

    day = read_day(home)

    assert day.urgent_alerts.count("keeps hanging") == 1
    assert (day.text.count("ALERT"), day.exit_code) == (3, 0)
    assert day.text == screens

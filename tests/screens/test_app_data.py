"""The quick start with an app that has a volume, after some nights."""

import pytest

from pvelab.lab import Lab, LabSpec, nodes_called
from support.clock import SteppingClock
from support.scenarios.app_volumes import LONGHORN, add_volume
from support.scenarios.nights import list_archives, pass_nights
from support.scenarios.saved_home import volume_of
from support.screens import read_day, read_recovery


@pytest.fixture
def shared_clock():
    return SteppingClock()


@pytest.fixture
def lab(request, shared_clock, tmp_path):
    with Lab(LabSpec(nodes=nodes_called(request.param)), folder=tmp_path / "lab", clock=shared_clock) as started:
        yield started


def pass_days(home, count):
    for _ in range(count):
        pass_nights(home)
        home.tick(9 * 60, every=9 * 60)


@pytest.mark.parametrize("lab", ["3"], indirect=True)
def test_protected_home(lab, home, screens):
    lab.fault("pod-on", node="k3s-vm-pve3", kind="local-path", pod="photos")
    pass_days(home, 2)

    day = read_day(home)

    assert len(list_archives(lab, "pve1") + list_archives(lab, "pve2")) == 2
    assert (day.text.count("ALERT"), day.exit_code) == (0, 0)
    assert day.text == screens


@pytest.mark.parametrize("lab", ["3"], indirect=True)
def test_recovery_from_a_dead_host(lab, home, screens):
    file = f"{volume_of('photos')}/file"
    lab.fault("pod-on", node="k3s-vm-pve3", kind="local-path", pod="photos")
    lab.shell("k3s-vm-pve3", f"mkdir -p {volume_of('photos')}; echo precious > {file}; sync")
    pass_days(home, 2)
    home.kill_host("pve3")
    home.tick(36, every=12)

    day = read_recovery(home)

    assert (day.exit_code, lab.shell("k3s-vm-pve3", f"cat {file}")) == (0, "precious\n")
    assert "homelab recover" in day.urgent_alerts
    assert day.text == screens


@pytest.mark.parametrize("lab", ["1"], indirect=True)
def test_single_drive(lab, home, screens):
    lab.fault("pod-on", node="k3s-vm-pve1", kind="local-path", pod="photos")
    pass_days(home, 3)

    day = read_day(home)

    assert (len(list_archives(lab, "pve1")), day.text.count("ALERT"), day.exit_code) == (3, 1, 0)
    assert day.text == screens


@pytest.mark.parametrize("lab", ["1"], indirect=True)
def test_longhorn_volume_and_an_unmounted_usb_disk(lab, home, screens):
    lab.shell("pve1", "mkdir -p /mnt/usb && pvesm add dir usb-disk --path /mnt/usb --content backup")
    lab.fault("pod-on", node="k3s-vm-pve1", kind="local-path", pod="photos")
    add_volume(lab, "wiki", LONGHORN)
    pass_days(home, 2)

    day = read_day(home)

    assert (len(list_archives(lab, "pve1")), day.text.count("ALERT"), day.exit_code) == (2, 1, 0)
    assert day.text == screens


@pytest.mark.parametrize("lab", ["1"], indirect=True)
def test_volume_that_has_outgrown_its_room(lab, quick_start, screens):
    home = quick_start("bare", VM_DISK_SIZE="200G", VM_DISK_SIZE_1=None)
    lab.fault("pod-on", node="k3s-vm-pve1", kind="local-path", pod="photos")
    pass_days(home, 2)
    home.taken()
    lab.fault("pod-data", machine="k3s-vm-pve1", gib=150)
    pass_days(home, 3)

    day = read_day(home)

    assert (len(list_archives(lab, "pve1")), day.text.count("ALERT"), day.exit_code) == (2, 3, 0)
    assert day.text == screens

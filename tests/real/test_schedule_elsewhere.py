"""`homelab schedule --on` from an installed wheel, with a real sshd, Python and systemd. The cluster is emulated."""

import pytest

from pvelab.lab import Lab
from real.always_on import AlwaysOn, Laptop, wait_until
from support.scenarios.world import all_ready, power_off, vm_on

pytestmark = pytest.mark.real_guests


@pytest.fixture
def lab(tmp_path):
    lab = Lab(folder=tmp_path / "lab")
    lab.start("healthy")
    yield lab
    lab.stop()


@pytest.fixture
def nas(lab, tmp_path):
    machine = AlwaysOn.create(lab, tmp_path / "nas")
    try:
        machine.boot()
        yield machine
    finally:
        machine.stop()


def test_timer_on_a_minimal_debian_repairs_a_crash_and_off_leaves_only_the_backups(lab, nas, tmp_path):
    laptop = Laptop(lab, tmp_path / "laptop")
    lab.write_env(laptop.env_file)
    laptop.set_up_login(nas, "root")

    laptop.homelab("schedule", "--on", "root@nas", "--every", "1", "--yes")
    power_off(lab, "pve3")

    assert nas.output("find /root -name 'homelab*.timer'")
    wait_until(lambda: vm_on(lab, "pve3")[1]["status"] == "running" and all_ready(lab))

    laptop.homelab("schedule", "--off")

    left = nas.output("find /root/.config /root/.local/share/homelab-* ! -type d").splitlines()
    assert {path.split("/")[-2] for path in left} == {"backups"}
    assert "homelab-schedule" not in lab.shell("pve1", "pveum user token list root@pam --output-format json")
    assert "homelab-schedule" not in lab.shell("pve1", "cat /root/.ssh/authorized_keys")

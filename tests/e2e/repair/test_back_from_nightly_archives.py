"""A lost VM comes back from a nightly archive on another host, and the archives outlast what made them."""

import re

import pytest

from crash.owner import Owner, list_steps
from support.scenarios.long_waits import with_sparse_polling
from support.scenarios.nights import begin_night, is_locked, pass_nights
from support.scenarios.one_disk import PHOTO, SERVER, with_photo
from support.scenarios.world import all_ready, nodes_with_running_vm, vm_on

pytestmark = with_sparse_polling

HOSTS = ("pve1", "pve2", "pve3")
NAME = "k3s-vm-pve2"
VMID = 101


def list_archives(lab):
    """Return the backups in `local` on all hosts, including the owner's."""
    return re.findall(r"local:backup/\S+", "".join(lab.shell(host, "pvesm list local") for host in HOSTS))


@pytest.fixture
def backed_up(lab, quick_start):
    """Return a function that builds a home in which one VM has a photo, and one nightly archive with it.

    An only server would get an archive even without a photo, so its backups are off.
    """

    def build(on="pve1", name=NAME):
        lab.reset("self-founded", servers=1)
        home = quick_start(None, on, **({} if name == SERVER else {"VOLUME_BACKUPS_1": "off"}))
        with_photo(lab, name)
        lab.shell(name, "sync")
        pass_nights(home)
        return home

    return build


def begin_next_backup(home):
    home.lab.fault("slow-imports", seconds=3600)
    begin_night(home)
    home.clock.advance(10)
    assert is_locked(home.lab, "pve2")


def paste_deletions(lab, text):
    for step in list_steps(str(text)):
        if step.line.startswith("pvesm free"):
            lab.shell(step.host, step.line)


LOSSES = {
    "deleted VM": lambda home: home.lab.shell("pve2", f"qm stop {VMID}; qm destroy {VMID}"),
    "dead drive": lambda home: home.lab.fault("drive-dies", node="pve2", storage="local-zfs", replaced=1),
    "dead host": lambda home: home.kill_host("pve2"),
}


@pytest.mark.parametrize("loss", LOSSES)
def test_recovery_brings_the_photo_back_and_offers_no_deletion(lab, backed_up, loss):
    home = backed_up()
    archives = list_archives(lab)
    LOSSES[loss](home)
    home.tick(24, every=12)

    owner = Owner(home, pastes=loss == "deleted VM")
    owner.follow_status()

    assert lab.shell(NAME, f"cat {PHOTO}") == "mine\n"
    assert "pvesm free local:backup" not in "".join(owner.transcript)
    if loss != "dead host":
        assert f"qmrestore - {VMID} " in "".join(owner.transcript)
        assert (vm_on(lab, "pve2")[0], list_archives(lab), all_ready(lab)) == (VMID, archives, True)

    home.tick()
    lab.power_off(VMID)
    home.tick(8, every=4)
    assert lab.snapshot()["vms"][VMID]["status"] == "running"


def test_schedule_replaces_a_vm_whose_photo_has_a_copy_only_after_delete_vm(lab, backed_up):
    home = backed_up()
    home.must()
    home.taken()
    LOSSES["deleted VM"](home)
    home.tick(60, every=20)

    assert "pve2" not in nodes_with_running_vm(lab)
    assert f"Proxmox has a backup of {NAME}" in " ".join(message.text for message in home.taken())

    home.must("run", NAME, "--allow-data-loss", NAME)
    home.tick()
    home.must("delete-vm", NAME, "--yes", "--allow-data-loss", NAME)
    home.tick(60, every=20)

    assert "pve2" in nodes_with_running_vm(lab)


def test_only_server_comes_back_with_its_photo_after_k3s_was_uninstalled(lab, backed_up):
    home = backed_up(name=SERVER)
    lab.shell(SERVER, "k3s-uninstall.sh")
    home.clock.advance(900)

    owner = Owner(home, pastes=True)
    owner.follow_status()

    assert any(step.startswith("qmrestore - 100 ") for step in owner.steps)
    assert "pvesm free local:backup" not in "".join(owner.transcript)
    assert (lab.shell(SERVER, f"cat {PHOTO}"), all_ready(lab)) == ("mine\n", True)


@pytest.mark.parametrize("on", ["pve1", None], ids=["on a host", "on the laptop"])
def test_turning_the_schedule_off_cancels_its_backup_and_prints_what_deletes_only_its_archives(lab, backed_up, on):
    home = backed_up(on)
    ours = list_archives(lab)
    lab.shell("pve2", f"vzdump {VMID} --storage local")
    (owners,) = set(list_archives(lab)) - set(ours)
    begin_next_backup(home)

    run = home.must("schedule", "--off")

    assert f"Cancelled the nightly backup of {NAME}." in run.out
    assert not is_locked(lab, "pve2")
    paste_deletions(lab, run.out)
    assert list_archives(lab) == [owners]


def test_turning_the_schedule_off_leaves_the_owners_backup_running(lab, quick_start):
    home = quick_start(on=None)
    lab.fault("slow-imports", seconds=3600)
    lab.fault("backup-begins", vmid=VMID)
    home.clock.advance(10)

    run = home.must("schedule", "--off")

    assert is_locked(lab, "pve2")
    assert "nightly backup" not in run.text


def test_schedule_is_turned_off_even_if_its_backup_cannot_be_cancelled(lab, backed_up):
    home = backed_up(None)
    begin_next_backup(home)
    lab.fault("on", do="error", command="systemctl stop homelab-backup-*", times=9)

    run = home.must("schedule", "--off")

    assert f"a nightly backup of {NAME} may still be running" in run.err
    assert home.tick() == []
    lab.clear_faults()
    home.must(*home.hints(run.err)[0])
    assert not is_locked(lab, "pve2")


@pytest.mark.parametrize(
    "words",
    [("delete-vm", NAME, "--allow-data-loss", NAME, "--yes"), ("destroy", "--yes", "pve1")],
    ids=["delete-vm", "destroy"],
)
def test_deletion_does_not_wait_for_the_nightly_backup_and_lists_the_archives_that_stay(lab, backed_up, words):
    home = backed_up()
    (archive,) = list_archives(lab)
    begin_next_backup(home)
    assert f"pvesm free {archive}" in home.must(*words, "--dry-run").out
    assert is_locked(lab, "pve2")
    began = home.clock.now()

    run = home.must(*words)

    assert home.clock.now() - began < 900
    assert (VMID in lab.snapshot()["vms"], list_archives(lab)) == (False, [archive])
    paste_deletions(lab, run.out)
    assert list_archives(lab) == []

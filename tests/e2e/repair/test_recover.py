"""`homelab recover` when a step fails, the command is killed, or the dead host or drive comes back."""

import re
import shutil
import threading
from contextlib import suppress

import pytest

from pvelab.lab import NotSettled
from support.scenarios.harness import Homelab
from support.scenarios.interruptions import killed_at_command, left_over
from support.scenarios.long_waits import with_sparse_polling
from support.scenarios.new_computer import forget_everything
from support.scenarios.one_disk import PHOTO, with_photo
from support.scenarios.one_host import vms_by_name
from support.scenarios.saved_home import SavedHome, volume_of
from support.scenarios.workload_data import mount_in_pod, states, write_state
from support.scenarios.world import ALL_MEMBERS, all_ready, k3s, ready_members, until_not_ready, uuid_of, voters

pytestmark = with_sparse_polling

NAME = "k3s-vm-pve3"
VMID = 102
RECOVER = ("recover", NAME, "--yes")


def wait_five_minutes(lab):
    with suppress(NotSettled):
        lab.wait_until(lambda: False, 320)


def back_up(lab, text):
    """Change the photo, and return the backup that has it."""
    lab.shell(NAME, f"echo {text} > {PHOTO}; sync")
    lab.shell("pve3", f"vzdump {VMID} --storage nas")
    wait_five_minutes(lab)
    return max(re.findall(r"nas:backup/\S+", lab.shell("pve3", "pvesm list nas")))


def prepare(lab):
    """Give the third server a photo that is newer than its backup, and return that backup."""
    lab.shell("pve1", "pvesm add nfs nas --server nas --export /backups --content backup")
    with_photo(lab, NAME)
    archive = back_up(lab, "saved")
    lab.shell(NAME, f"echo latest > {PHOTO}; sync")
    return archive


def lose_host(lab):
    """Return the function that brings it back."""
    revive = lab.lasting_fault("node-down", node="pve3")
    wait_five_minutes(lab)
    return revive


def lose_drive(lab):
    """Move the VM to a second drive, which dies. Return the function that plugs it in again."""
    lab.shell("pve3", "pvesm add dir ssd --path /mnt/ssd --content images --nodes pve3")
    lab.shell("pve3", "; ".join(f"qm disk move {VMID} {slot} ssd --delete 1" for slot in ("scsi0", "scsi20")))
    plug_in = lab.lasting_fault("drive-dies", node="pve3", storage="ssd")
    wait_five_minutes(lab)
    return plug_in


def describe_result(lab):
    hosts = [vm["node"] for vm in lab.snapshot()["vms"].values() if vm["config"].get("name") == NAME]
    is_whole = all_ready(lab) and len(voters(lab)) == 3 and not k3s(lab)["diverged"]
    return hosts, lab.shell(NAME, f"cat {PHOTO} || true").strip(), is_whole


@pytest.fixture
def home(lab, homelab):
    lab.reset("self-founded", servers=3)
    return SavedHome(lab, homelab).save()


def test_failed_restore_stops_the_recovery_and_the_schedule_until_an_older_backup_is_chosen(lab, quick_start):
    lab.reset("self-founded", servers=3)
    home = quick_start(None)
    home.tick()
    older = prepare(lab)
    lab.fault("backup-damaged", node="pve1", volume=back_up(lab, "damaged"), verified=0)
    lose_host(lab)

    failed = home.laptop(*RECOVER)

    assert (failed.exit_code, home.hints(failed.err)[0]) == (1, ["recover", "--backup", older]), failed.text
    assert home.laptop("recover").exit_code == 1, "the empty VM that is left is no success"
    assert ["recover", "--abandon"] in home.hints(home.laptop("status").out)
    vms = lab.snapshot()["vms"]
    home.taken()
    home.tick(50, every=25)
    assert home.taken() == []
    home.tick(50, every=25)
    (alert,) = home.taken()
    assert "recovery has been unfinished" in f"{alert.title} {alert.text}"
    assert lab.snapshot()["vms"].keys() == vms.keys()

    assert home.laptop("recover", "--backup", older, typed="n\n").exit_code == 1, "the first answer is too old"
    home.must("recover", "--backup", older, typed="y\n")

    assert describe_result(lab) == (["pve2"], "saved", True)
    lab.power_off(VMID)
    home.tick(8, every=4)
    assert all_ready(lab)


def test_host_that_returns_after_a_kill_keeps_its_newer_disks_but_not_its_etcd_member(lab, home):
    prepare(lab)
    revive = lose_host(lab)
    with killed_at_command("qmrestore"):
        home(*RECOVER)
    revive()
    wait_five_minutes(lab)
    wait_five_minutes(lab)  # no VM is rebuilt on a host that has just booted

    assert "--yes" in home("recover").err, "another plan needs another answer"
    run = home(*RECOVER)

    assert run.exit_code == 0, run.text
    assert f"rebuild {NAME}" in run.err
    assert describe_result(lab) == (["pve3"], "latest", True)


def test_host_that_returns_during_the_recovery_gets_no_older_twin(lab, home):
    prepare(lab)
    revivals = [lose_host(lab)]

    def revive_once_set_aside(_arrival):
        if revivals and VMID not in lab.snapshot()["vms"]:
            revivals.pop()()

    with lab.listening(revive_once_set_aside):
        run = home.typing("y\nn\n", "recover")

    assert (run.exit_code, revivals) == (1, []), run.text
    assert f"The disks of {NAME} still exist" in run.text
    assert "qmrestore" not in "".join(request.what for request in lab.requests)


def test_second_computer_takes_over_and_the_first_does_not_repeat_its_old_steps(lab, home, shared_clock, capsys):
    prepare(lab)
    revive = lose_host(lab)
    with killed_at_command("delete secret"):
        home(*RECOVER)
    folder = home.homelab.home / "second"
    folder.mkdir()
    second = SavedHome(lab, Homelab(lab, shared_clock, folder, capsys))
    shared_clock.advance(7200)
    assert "a recovery holds the lock" in second(*RECOVER).err

    assert second("recover", "--abandon").exit_code == 0
    run = second(*RECOVER)

    assert run.exit_code == 0, run.text
    home.env_file.write_text(second.env_file.read_text())
    assert "No VM is known to be lost" in home("recover").out
    assert describe_result(lab) == (["pve2"], "saved", True)
    assert home().exit_code == 0

    revive()
    wait_five_minutes(lab)
    assert describe_result(lab) == (["pve2"], "saved", True), "a host that returns afterwards has no twin"


@pytest.mark.parametrize("lose", [lose_host, lose_drive])
def test_host_or_drive_that_returns_while_the_question_is_open_is_not_replaced(lab, home, lose):
    prepare(lab)
    bring_back = lose(lab)
    uuid = uuid_of(lab.snapshot()["vms"][VMID])
    returns = [bring_back]

    def return_once_answered(arrival):
        if returns and arrival.is_write:  # the first write takes the lock
            returns.pop()()

    with lab.listening(return_once_answered):
        run = home.typing("y\nn\n", "recover")

    assert (run.exit_code, returns) == (0, []), run.text
    assert "No VM is known to be lost" in run.text
    assert uuid_of(lab.snapshot()["vms"][VMID]) == uuid
    wait_five_minutes(lab)
    assert home("start", NAME, "--yes").exit_code == 0
    assert describe_result(lab) == (["pve3"], "latest", True)


def test_drive_that_returns_during_the_recovery_brings_its_newer_disks_back(lab, home):
    prepare(lab)
    returns = [lose_drive(lab)]

    def return_once_set_aside(_arrival):
        if returns and VMID not in lab.snapshot()["vms"]:
            returns.pop()()

    with lab.listening(return_once_set_aside):
        run = home.typing("y\ny\n", "recover")

    assert (run.exit_code, returns) == (0, []), run.text
    assert "qmrestore" not in "".join(request.what for request in lab.requests)
    assert describe_result(lab) == (["pve3"], "latest", True)


def test_drive_that_returns_after_the_recovery_keeps_its_disks_and_changes_nothing(lab, home):
    prepare(lab)
    plug_in = lose_drive(lab)
    assert home(*RECOVER).exit_code == 0
    plug_in()

    assert home().exit_code == 0
    assert "No VM is known to be lost" in home("recover").out
    assert describe_result(lab) == (["pve3"], "saved", True)
    assert len(lab.snapshot()["volumes"]["pve3/ssd"]) == 2


def test_reinstalled_host_gets_its_vm_and_its_schedule_back_once_it_has_been_up_for_a_while(lab, quick_start):
    lab.reset("self-founded", servers=3)
    home = quick_start(None, on="pve3")
    prepare(lab)
    lab.fault("drive-dies", node="pve3", storage="vmdata", replaced=1)
    home.kill_host("pve3")
    shutil.rmtree(home.machines["pve3"].root)
    home.revive_host("pve3")
    wait_five_minutes(lab)

    early = home.laptop(*RECOVER)
    assert (early.exit_code, "pve3 has just booted" in early.text) == (1, True), early.text
    wait_five_minutes(lab)
    home.must(*RECOVER)

    assert describe_result(lab) == (["pve3"], "saved", True)
    assert [run.exit_code for run in home.tick()] == [0]


def test_restore_that_is_cut_by_a_reboot_of_its_host_leaves_no_disk_behind(lab, home):
    prepare(lab)
    assert home().exit_code == 0  # only a VM that this computer has seen can be missed
    lab.shell("pve3", f"qm stop {VMID}; qm destroy {VMID}")
    wait_five_minutes(lab)

    is_down = threading.Event()

    def cut_the_power():
        lab.fault("node-down", node="pve3")
        is_down.set()

    def cut_the_restore(arrival):
        if "qmrestore" in arrival.command_line:
            lab.later(1, cut_the_power)

    with lab.listening(cut_the_restore):
        failed = home(*RECOVER)
    assert failed.exit_code == 1, failed.text
    assert is_down.wait(60)  # a fault that is still closing the host's ports cannot be cleared
    lab.clear_faults()
    for _ in range(3):  # no VM is rebuilt on a host that has just booted
        wait_five_minutes(lab)
    assert [volume for volumes in left_over(lab).values() for volume in volumes if f"vm-{VMID}-disk" in volume]

    run = home(*RECOVER)

    assert run.exit_code == 0, run.text
    assert describe_result(lab) == (["pve3"], "saved", True)
    disks = [
        volume for volumes in lab.snapshot()["volumes"].values() for volume in volumes if f"vm-{VMID}-disk" in volume
    ]
    assert len(disks) == 3, "the data disk, and the OS disks before and after the rebuild"


def test_command_that_has_done_only_part_of_its_work_is_no_success(lab, home):
    lab.shell("pve3", f"qm stop {VMID}; qm set {VMID} --memory 30000")
    lose_host(lab)
    lab.fault("on", do="error", method="POST", path="/nodes/pve2/qemu", status=500, times=1)

    failed = home(*RECOVER)

    assert (failed.exit_code, "has ended with exit code 3" in failed.err) == (1, True), failed.text
    assert "the recovery is not finished" in home().err
    assert home("recover").exit_code == 0
    assert describe_result(lab) == (["pve2"], "", True)
    assert "memory reduced from 30000 to" in str(lab.snapshot()["vms"]), "so that `move` gives it back"


def test_host_that_is_often_off_is_recovered_once_it_is_named_and_has_been_silent_for_five_minutes(lab, home):
    prepare(lab)
    home.env_file.write_text(f"{home.env_file.read_text()}NODE_OFTEN_OFF_3=1\n")
    lab.lasting_fault("node-down", node="pve3")
    written = len(lab.writes)

    too_early = home("recover", "pve3", "--yes")
    wait_five_minutes(lab)
    unnamed = home("recover", "--yes")

    assert (too_early.exit_code, unnamed.exit_code, lab.writes[written:]) == (1, 0, []), too_early.text + unnamed.text
    assert unnamed.out.endswith(" recover pve3\n")
    assert home("recover", "pve3", "--yes").exit_code == 0
    assert describe_result(lab) == (["pve2"], "saved", True)


def test_only_server_outside_proxmox_is_replaced_without_a_terminal_once_it_has_a_block(lab, homelab):
    lab.reset("healthy", datastore="sqlite")
    home = SavedHome(lab, homelab)
    assert (home().exit_code, home("backup").exit_code) == (0, 0)
    lab.fault("server-off", machine="k3s-server")
    block = dict(re.findall(r"(?m)^ +(\w+)=(.*)", home("recover", "k3s-server", "--yes").err))

    declined = homelab.without_file(block, "--env", str(home.env_file), "recover", typed="n\n")
    run = home("recover", "k3s-server", "--yes", **block)

    assert "Continue only if k3s-server is gone for good. Recover?" in declined.text
    assert (run.exit_code, ready_members(lab)) == (0, ALL_MEMBERS), run.text


def test_abandoned_recovery_is_planned_again_on_a_new_computer_and_keeps_the_vmid(lab, home):
    mend = lab.lasting_fault("backup-damaged", node="pve1", volume=prepare(lab), verified=0)
    lose_host(lab)
    assert home(*RECOVER).exit_code == 1
    assert home("recover", "--abandon").exit_code == 0
    mend()
    forget_everything(home.homelab)

    run = home(*RECOVER)

    assert run.exit_code == 0, run.text
    assert describe_result(lab) == (["pve2"], "saved", True)
    assert sorted(lab.snapshot()["vms"]) == [100, 101, VMID]
    assert "NODE_3=pve2" in home.env_file.read_text()


def test_vm_is_restored_only_where_it_fits_although_a_failed_start_has_left_a_drive_there(lab, home):
    prepare(lab)
    storages = {host: lab.system_disk(vmid).partition(":")[0] for host, vmid in (("pve1", 100), ("pve2", 101))}
    lab.shell("pve1", f"pvesm alloc {storages['pve1']} {VMID} vm-{VMID}-cloudinit 4M")
    revive = lose_host(lab)
    lab.fault("storage-full", node="pve2", storage=storages["pve2"])
    make_room = lab.lasting_fault("storage-full", node="pve1", storage=storages["pve1"])
    vms = lab.snapshot()["vms"].keys()

    refusal = home(*RECOVER)

    assert (refusal.exit_code, f"No storage has room for {NAME}" in refusal.err) == (1, True), refusal.text
    assert (lab.snapshot()["vms"].keys(), len(voters(lab))) == (vms, 3)

    make_room()
    run = home(*RECOVER)

    assert run.exit_code == 0, run.text
    assert f"{NAME} moves to {storages['pve1']} on pve1." in run.out
    assert describe_result(lab) == (["pve1"], "saved", True)

    revive()
    wait_five_minutes(lab)
    assert f"on pve3 has disks with the VMID of {NAME}" in home("status", "--details").text


def test_small_archive_of_large_logs_does_not_fill_a_pool(lab, home):
    prepare(lab)
    lab.shell("pve3", f"qm disk resize {VMID} scsi20 4T")
    lab.fault("disks-filled", vmid=VMID, gib=1024, shrinks_by=1000)
    lab.shell("pve3", f"vzdump {VMID} --storage nas --compress zstd")
    lose_host(lab)
    before = lab.snapshot()["volumes"]

    refusal = home(*RECOVER)

    assert (refusal.exit_code, "whose disks may take 2048 GiB" in refusal.err) == (1, True), refusal.text
    assert lab.snapshot()["volumes"] == before


def test_first_server_under_proxmox_ha_comes_back_with_a_host_path_of_its_os_disk(lab, home):
    first = "k3s-vm-pve1"
    assert home().exit_code == 0  # this computer now knows the servers that .env does not list
    write_state(lab, first, ("/srv/photos",), "saved")
    mount_in_pod(lab, ("/srv/photos",), (), first, first)
    lab.shell("pve1", "pvesm add nfs nas --server nas --export /backups --content backup; vzdump 100 --storage nas")
    lab.shell("pve1", "ha-manager add vm:100 --state ignored")
    lab.fault("node-down", node="pve1")
    until_not_ready(lab, first)
    lab.fault("down-for-long", node="pve1")

    run = home("recover", first, "--yes")

    assert run.exit_code == 0, run.text
    assert states(lab, first, ("/srv/photos",)) == {"saved"}
    assert (ready_members(lab), len(voters(lab)), k3s(lab)["diverged"]) == ({first, "k3s-vm-pve2", NAME}, 3, [])


def test_two_vms_of_a_dead_host_come_back_on_different_hosts(lab, homelab):
    lab.reset("self-founded", servers=3)
    home = SavedHome(lab, homelab, NODE_4="pve3", VM_NAME_4="photos", VM_MEMORY_4="2G")
    assert home("--yes").exit_code == 0
    places = {NAME: "pve2", "photos": "pve1"}
    for name in places:
        home.add_volume(name, pod=name)
    lab.shell("pve1", "pvesm add nfs nas --server nas --export /backups --content backup")
    lab.shell("pve3", f"vzdump {VMID} --storage nas")
    lab.shell("pve1", "pvesm add nfs disks --server nas --export /disks --content images --nodes pve1,pve3")
    lab.shell("pve3", "; ".join(f"qm disk move 103 {slot} disks --delete 1" for slot in ("scsi0", "scsi20")))
    # The cloud-init drive and a snippet stay on pve3, and a leftover has the name of the new drive.
    lab.shell("pve3", "mkdir -p /var/lib/vz/snippets; echo '#cloud-config' > /var/lib/vz/snippets/own.yaml")
    lab.shell("pve3", "qm set 103 --cicustom vendor=local:snippets/own.yaml")
    lab.shell("pve3", "pvesm alloc disks 103 vm-103-cloudinit.qcow2 4M")
    lose_host(lab)

    run = home("recover", "pve3", "--yes")

    assert run.exit_code == 0, run.text
    assert {name: vms_by_name(lab)[name]["node"] for name in places} == places
    assert [lab.shell(name, f"cat {volume_of(name)}/file").strip() for name in places] == ["precious"] * 2
    assert (home("--yes").exit_code, ready_members(lab)) == (0, {"k3s-vm-pve1", "k3s-vm-pve2", *places})


def test_store_that_proxmox_no_longer_knows_is_brought_back_for_its_archive(lab, home):
    name, store = "k3s-vm-pve2", "homelab-local-zfs-pve2"
    lab.shell("pve2", f"bash -c : make_store.sh create zfspool rpool/data 50000 {store} /mnt/pve/{store} pve2")
    with_photo(lab, name)
    assert home().exit_code == 0  # this computer now knows the VM, so a run could replace it
    lab.shell("pve2", f"vzdump 101 --storage {store}; qm stop 101; qm destroy 101; pvesm remove {store}")
    wait_five_minutes(lab)
    plain = home()
    assert (plain.exit_code, "recover" in plain.err, 101 in lab.snapshot()["vms"]) == (3, True, False), plain.text
    assert f"first brings back their storage {store}" in home("recover", "--dry-run").out
    declined = home.typing("n\n", "recover")
    assert (declined.exit_code, f"Brought back the storage {store}" in declined.out) == (1, True), declined.text
    assert "homelab" not in lab.shell("pve1", "pvesh get /pools --output-format json"), "the lock has to be released"

    run = home("recover", name, "--yes")

    assert run.exit_code == 0, run.text
    assert lab.shell(name, f"cat {PHOTO}").strip() == "mine"

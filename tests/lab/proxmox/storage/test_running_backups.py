"""What a backup does to its host while it runs: the lock of vzdump, the room that it takes, and the guest's freeze."""

import json

import pytest

from lab.lab_clients import api, ended
from pvelab.catalogue import UnknownChoice
from pvelab.lab import GIB, SeedFailed

HOUR_S = 3600
FLEECING = "--fleecing enabled=1,storage=local-zfs"


@pytest.fixture
def pve2(lab):
    """The API of the node that was installed on ZFS. VM 100 runs there, and has 4 GiB on a disk of 300 GiB."""
    lab.shell("pve2", "qm create 100 --name house --scsi0 local-zfs:300 && qm start 100")
    lab.fault("disks-filled", vmid=100, gib=4)
    lab.look(lambda world: setattr(world.timings, "import_bytes_per_s", 100 * GIB))
    return api(lab, "pve2").nodes("pve2")


def wait(lab, seconds):
    lab.shell("pve3", f"sleep {seconds}")


def log_of(node, upid):
    return [line["t"] for line in node.tasks(upid).log.get()]


def dumped(lab):
    return lab.shell("pve2", "ls /var/lib/vz/dump").split()


def images(lab):
    return sorted(lab.snapshot()["volumes"]["pve2/local-zfs"])


def free_gib(node, storage):
    return round(node.storage(storage).status.get()["avail"] / GIB)


def test_second_backup_of_a_host_has_a_task_and_waits_for_the_first(lab, pve2):
    lab.fault("backup-job", node="pve1", seconds=9 * HOUR_S)
    lab.fault("backup-job", node="pve2", seconds=HOUR_S)
    upid = pve2.vzdump.post(vmid=100)
    wait(lab, HOUR_S - 60)

    active = pve2.tasks.get(source="active", typefilter="vzdump")
    assert [(task["id"], task["status"]) for task in active] == [("", "RUNNING"), ("100", "RUNNING")]
    assert log_of(pve2, upid) == ["INFO: trying to get global lock - waiting..."]
    assert "lock" not in pve2.qemu(100).config.get()

    wait(lab, 120)
    assert ended(lab, upid) == "OK"


def test_job_gives_up_after_three_hours_behind_another_backup(lab, pve2):
    lab.fault("slow-imports", seconds=5 * HOUR_S)
    lab.fault("backup-begins", vmid=100)
    lab.fault("backup-job", node="pve2", seconds=60)

    wait(lab, 3 * HOUR_S - 60)
    assert pve2.tasks.get(typefilter="vzdump") == []
    wait(lab, 120)

    (job,) = pve2.tasks.get(typefilter="vzdump")
    assert job["status"] != "OK"
    assert "ERROR: can't acquire lock '/var/run/vzdump.lock' - got timeout" in log_of(pve2, job["upid"])


def test_archive_grows_in_a_temporary_file_that_a_kill_leaves_behind(lab, pve2):
    lab.fault("slow-imports", seconds=400)
    before_gib = free_gib(pve2, "local")
    pve2.vzdump.post(vmid=100, compress="zstd")
    wait(lab, 100)
    assert free_gib(pve2, "local") == before_gib - 1

    lab.fault("backup-killed", node="pve2")
    wait(lab, 400)

    assert [name.endswith(".vma.dat") for name in dumped(lab)] == [True]
    assert pve2.storage("local").content.get(content="backup") == []
    with pytest.raises(UnknownChoice, match="no backup runs there"):
        lab.fault("backup-killed", node="pve2")


def test_local_shares_the_pool_only_on_a_node_that_was_installed_on_zfs(lab, pve2):
    assert free_gib(pve2, "local") == free_gib(pve2, "local-zfs") == 456

    lab.shell("pve2", "vzdump 100")
    assert free_gib(pve2, "local-zfs") == free_gib(pve2, "local") == 452

    lab.shell("pve2", "rm /var/lib/vz/dump/*")
    assert free_gib(pve2, "local-zfs") == 456
    assert free_gib(api(lab, "pve1").nodes("pve1"), "local") == 91


def test_archive_that_fills_the_pool_fails_and_pauses_the_vm(lab, pve2):
    lab.fault("disks-filled", vmid=100, gib=250)

    upid = pve2.vzdump.post(vmid=100)

    assert ended(lab, upid) == "job errors"
    assert any("No space left on device" in line for line in log_of(pve2, upid))
    assert (lab.snapshot()["vms"][100]["status"], dumped(lab)) == ("io-error", [])


@pytest.mark.usefixtures("pve2")
def test_fleecing_reserves_the_whole_disk_only_on_thick_storage(lab):
    lab.shell("pve2", f"vzdump 100 {FLEECING}")

    lab.shell("pve2", "pvesm set local-zfs --sparse 0")

    assert "out of space" in lab.shell("pve2", f"vzdump 100 {FLEECING} 2>&1 || true")
    assert images(lab) == ["local-zfs:vm-100-disk-0"]


def test_left_fleecing_image_is_no_unused_disk_and_goes_with_its_vm(lab, pve2):
    pve2.vzdump.post(vmid=100, fleecing="1,storage=local-zfs")
    lab.fault("backup-killed", node="pve2")

    lab.shell("pve2", "qm unlock 100; qm disk rescan")
    assert "unused0" not in pve2.qemu(100).config.get() and len(images(lab)) == 2

    lab.shell("pve2", "qm stop 100; qm destroy 100")
    assert images(lab) == []


def test_left_fleecing_image_blocks_the_next_backup_on_an_old_release(lab, pve2):
    lab.fault("hosts-upgraded", to="8.2")
    pve2.vzdump.post(vmid=100, fleecing="1,storage=local-zfs")
    lab.fault("node-down", node="pve2")
    lab.clear_faults()

    assert "already exists" in lab.shell("pve2", f"vzdump 100 {FLEECING} 2>&1 || true")


def test_bandwidth_limit_counts_empty_blocks(lab, pve2):
    pve2.vzdump.post(vmid=100, bwlimit=100 * 1024)

    wait(lab, 3000)
    assert pve2.qemu(100).config.get()["lock"] == "backup"
    wait(lab, 100)
    assert "lock" not in pve2.qemu(100).config.get()


@pytest.mark.usefixtures("pve2")
def test_drive_of_the_host_is_saved_whole_unless_it_is_excluded(lab):
    drive = "/dev/disk/by-id/ata-EXAMPLE_0001,size=3726G"
    lab.shell("pve2", f"qm set 100 --scsi1 {drive},backup=0; vzdump 100")

    lab.shell("pve2", f"qm set 100 --scsi1 {drive}")

    assert "No space left on device" in lab.shell("pve2", "vzdump 100 2>&1 || true")


@pytest.mark.parametrize("option", ["--stdout", "--dumpdir /tmp", "--protected --storage local"])
def test_option_that_is_not_emulated_is_refused_by_name(lab, pve2, option):
    with pytest.raises(SeedFailed, match=f"pvelab .* vzdump {option.split()[0]}"):
        lab.shell("pve2", f"vzdump 100 {option}")
    assert pve2.tasks.get(typefilter="vzdump") == []


@pytest.mark.parametrize(
    ("compress", "reader"), [("0", "cat"), ("zstd", "zstd -dc"), ("gzip", "gzip -dc"), ("lzo", "lzop -dc")]
)
def test_archive_of_any_compression_is_restored_from_its_reader(lab, pve2, compress, reader):
    lab.shell("pve2", f"vzdump 100 --compress {compress}")
    lab.shell("pve2", f"cat /var/lib/vz/dump/* | {reader} | qmrestore - 200")
    assert pve2.qemu(200).config.get()["name"] == "house"


def test_logs_shrink_in_an_archive_and_take_their_full_size_again_in_a_pipe_and_a_restore(lab, pve2):
    lab.fault("disks-filled", vmid=100, gib=40, shrinks_by=10)
    lab.shell("pve2", "vzdump 100 --compress zstd")
    (row,) = pve2.storage("local").content.get(content="backup")
    before_gib = free_gib(pve2, "local-zfs")

    counted = lab.shell("pve2", "zstd -dc /var/lib/vz/dump/* | wc -c")
    lab.shell("pve2", f"qmrestore {row['volid']} 200")

    assert (row["size"] // GIB, int(counted) // GIB, before_gib - free_gib(pve2, "local-zfs")) == (4, 40, 40)
    with pytest.raises(SeedFailed, match="pvelab implements only -c"):
        lab.shell("pve2", "echo | wc -l")


@pytest.mark.parametrize("verified", [0, 1])
def test_damaged_backup_shows_its_configuration_and_cannot_be_restored(lab, pve2, verified):
    lab.shell("pve2", "vzdump 100 --compress zstd")
    volume = f"local:backup/{dumped(lab)[0]}"

    lab.fault("backup-damaged", node="pve2", volume=volume, verified=verified)

    (row,) = pve2.storage("local").content.get(content="backup")
    assert row.get("verification", {}).get("state") == ("failed" if verified else None)
    assert "name: house" in pve2.vzdump.extractconfig.get(volume=volume)
    assert ended(lab, pve2.qemu.post(vmid=200, archive=volume)) != "OK"
    assert lab.shell("pve2", "zstd -tq /var/lib/vz/dump/*; echo $?") == "1\n"
    lab.clear_faults()
    assert ended(lab, pve2.qemu.post(vmid=201, archive=volume)) == "OK"


def test_guest_is_frozen_until_it_has_started_with_the_option_against_that(lab):
    def is_frozen():
        return "issuing guest-agent 'fs-freeze' command" in lab.shell("pve3", "vzdump 102")

    def reboot():
        lab.shell("pve3", "qm reboot 102")
        lab.wait_until(lambda: lab.shell("pve3", "qm guest cmd 102 ping; echo $?") == "0\n")

    lab.reset("healthy")
    assert is_frozen()
    lab.fault("agent-missing")
    assert not is_frozen()
    lab.clear_faults()

    lab.shell("pve3", "qm set 102 --agent 1,freeze-fs-on-backup=0")
    assert is_frozen()
    reboot()
    assert not is_frozen()


def test_job_lists_its_property_strings_as_objects_and_can_be_changed(lab):
    def job():
        (listed,) = json.loads(lab.shell("pve1", "pvesh get /cluster/backup --output-format json"))
        return listed

    lab.shell("pve1", "pvesh create /cluster/backup --id night --all --schedule 02:00 --prune-backups keep-last=3")
    assert "fleecing" not in job() and job()["prune-backups"] == {"keep-last": "3"}

    lab.shell("pve1", f"pvesh set /cluster/backup/night {FLEECING} --vmid 100 --delete prune-backups")

    assert (job()["fleecing"], job()["vmid"]) == ({"enabled": 1, "storage": "local-zfs"}, "100")
    assert not job().keys() & {"all", "prune-backups"}
    for wrong, said in (("day --vmid 100", "no such vzdump job"), ("night --fleecing 1", "'storage' parameter")):
        with pytest.raises(SeedFailed, match=said):
            lab.shell("pve1", f"pvesh set /cluster/backup/{wrong}")

"""Backups of VMs: what is saved, what a restore brings back, and what it does with everything newer."""

import pytest
from proxmoxer import ResourceException

from lab.lab_clients import api, ended, token_of

VM = "k3s-vm-pve3"
DISK = "vmdata:102/vm-102-disk-0.raw"
NEWER = "vmdata:102/vm-102-disk-2.raw"


@pytest.fixture
def cluster(lab):
    """Every VM is a member of k3s."""
    lab.reset("healthy")
    return lab


def pve3(lab):
    return api(lab, "pve3").nodes("pve3")


def backups(lab, **which):
    return pve3(lab).storage("local").content.get(content="backup", **which)


def config(lab, vmid=102):
    return pve3(lab).qemu(vmid).config.get()


def status(lab, vmid=102):
    found = pve3(lab).qemu(vmid).status.current.get()
    return found["qmpstatus"], found.get("lock")


def back_up(lab, vmid=102, **options):
    """Back up a VM through the API, and return the archive's volume ID."""
    before = {one["volid"] for one in backups(lab)}
    assert ended(lab, pve3(lab).vzdump.post(vmid=vmid, **options)) == "OK"
    (made,) = {one["volid"] for one in backups(lab)} - before
    return made


def switch_on(lab):
    lab.shell("pve3", "qm start 102")
    lab.wait_until(lambda: "done" in lab.shell(VM, "cloud-init status || true"))


@pytest.mark.parametrize("way", ["api", "shell"])
def test_restored_vm_is_the_one_that_was_saved_and_newer_disks_are_unused(cluster, way):
    lab = cluster
    lab.shell(VM, "echo before > /root/state")
    lab.shell("pve3", "qm set 102 --description saved --vmgenid 1")
    before = config(lab)
    if way == "api":
        archive = back_up(lab, storage="local")
    else:
        lab.shell("pve3", "vzdump 102 --storage local --mode snapshot")
        archive = backups(lab)[0]["volid"]
    lab.shell(VM, "echo after > /root/state")
    lab.shell("pve3", "qm set 102 --scsi5 vmdata:1,serial=homelab-data --description newer --tags newer")

    lab.shell("pve3", "qm stop 102")
    if way == "api":
        assert ended(lab, pve3(lab).qemu.post(vmid=102, archive=archive, force=1)) == "OK"
    else:
        lab.shell("pve3", f"qmrestore {archive} 102 --force 1")

    now = config(lab)
    assert now.pop("unused0") == NEWER
    assert now.pop("vmgenid") != before.pop("vmgenid")
    assert {**now, "digest": ""} == {**before, "digest": ""}
    assert status(lab) == ("stopped", None)
    switch_on(lab)
    assert lab.shell(VM, "cat /root/state") == "before\n"
    lab.wait_until(lambda: lab.snapshot()["k3s"][0]["nodes"][VM]["ready"])


def test_archive_is_listed_with_its_vm_and_both_tasks_with_their_times(cluster):
    lab = cluster
    archive = back_up(lab, compress="zstd")
    (listed,) = backups(lab, vmid=102)
    assert (listed["volid"], listed["vmid"], listed["format"]) == (archive, 102, "vma.zst")
    assert backups(lab, vmid=101) == []
    lab.shell("pve3", f"qm stop 102; qmrestore {archive} 102 --force")

    tasks = {one["type"]: one for one in pve3(lab).tasks.get(vmid=102)}

    for kind in ("vzdump", "qmrestore"):
        assert tasks[kind]["status"] == "OK" and tasks[kind]["endtime"] > tasks[kind]["starttime"]
    assert listed["ctime"] == tasks["vzdump"]["starttime"]


def test_backup_in_stop_mode_shuts_the_vm_down_and_starts_it_without_a_task(cluster):
    lab = cluster
    up_s = pve3(lab).qemu(102).status.current.get()["uptime"]
    upid = pve3(lab).vzdump.post(vmid=102, mode="stop")
    assert ended(lab, upid) == "OK"

    kinds = [one["type"] for one in pve3(lab).tasks.get(vmid=102, limit=2)]

    assert kinds == ["qmshutdown", "vzdump"]
    assert any("stopping virtual guest" in line["t"] for line in pve3(lab).tasks(upid).log.get())
    assert status(lab) == ("running", None)
    assert pve3(lab).qemu(102).status.current.get()["uptime"] < up_s
    lab.wait_until(lambda: "done" in lab.shell(VM, "cloud-init status || true"))


def test_vm_that_is_off_is_started_paused_for_its_backup_and_off_again_afterwards(cluster):
    lab = cluster
    lab.shell("pve3", "qm stop 102")
    lab.fault("slow-imports", seconds=60)
    upid = pve3(lab).vzdump.post(vmid=102)
    lab.shell("pve1", "sleep 10")
    assert status(lab) == ("prelaunch", "backup")
    with pytest.raises(ResourceException, match=r"VM is locked \(backup\)"):
        pve3(lab).qemu(102).config.put(onboot=0)
    assert ended(lab, upid) == "OK"
    assert status(lab) == ("stopped", None)


def test_snapshots_unused_disks_and_disks_without_backup_are_not_saved(cluster):
    lab = cluster
    lab.shell("pve3", "qm set 102 --scsi5 vmdata:1,backup=0; qm set 102 --scsi6 vmdata:1; qm set 102 --delete scsi6")
    lab.shell("pve3", "qm snapshot 102 safe")
    archive = back_up(lab)

    lab.shell("pve3", f"qm stop 102; qmrestore {archive} 102 --force")

    now = config(lab)
    assert (now["scsi0"].partition(",")[0], now["unused0"]) == (DISK, NEWER)
    assert "unused1" in now and "scsi5" not in now and "parent" not in now
    assert "scsi5: " in now["description"]
    assert "safe" not in lab.shell("pve3", "pvesh get /nodes/pve3/qemu/102/snapshot --output-format json")


def test_backup_outlives_its_vm_and_creates_another_one_beside_it(cluster):
    lab = cluster
    lab.shell(VM, "touch /root/mine")
    archive = back_up(lab)
    before = config(lab)
    lab.shell("pve3", f"qmrestore {archive} 200 --unique --storage vmdata")
    copy = config(lab, 200)
    assert copy["scsi0"].startswith("vmdata:200/vm-200-disk-0.raw")
    assert copy["net0"] != before["net0"] and copy["smbios1"] != before["smbios1"]

    lab.shell("pve3", "qm stop 102; qm destroy 102; qm destroy 200")
    lab.shell("pve3", f"qmrestore {archive} 102")

    assert config(lab)["smbios1"] == before["smbios1"]
    switch_on(lab)
    assert "mine" in lab.shell(VM, "ls /root")


def test_refused_restore_leaves_the_vm_as_it_is(cluster):
    lab = cluster
    archive, before = back_up(lab), config(lab)
    with pytest.raises(ResourceException, match="unable to restore VM 102 - VM 102 already exists on node 'pve3'"):
        pve3(lab).qemu.post(vmid=102, archive=archive)
    with pytest.raises(ResourceException, match="option conflicts with option 'archive'"):
        pve3(lab).qemu.post(vmid=102, archive=archive, force=1, scsi0="vmdata:1")
    with pytest.raises(ResourceException, match=r"volume 'local:backup/vzdump-qemu-102-x\.vma' does not exist"):
        pve3(lab).qemu.post(vmid=102, archive="local:backup/vzdump-qemu-102-x.vma", force=1)
    again = {"vmid": 102, "archive": archive, "force": 1}
    assert ended(lab, pve3(lab).qemu.post(**again)) == "unable to restore VM 102 - vm is running"
    lab.shell("pve3", "qm stop 102; qm set 102 --protection 1")
    assert ended(lab, pve3(lab).qemu.post(**again)) == "unable to restore VM 102 - protection mode enabled"
    lab.shell("pve3", "qm set 102 --delete protection")
    assert config(lab) == before


@pytest.mark.parametrize("storage", ["vmdata", "nowhere"])
def test_backup_that_fails_leaves_no_lock_and_no_archive(cluster, storage):
    lab = cluster
    assert storage in ended(lab, pve3(lab).vzdump.post(vmid=102, storage=storage))
    lab.fault("task-fails", kind="vzdump")
    upid = pve3(lab).vzdump.post(vmid=102)
    assert ended(lab, upid) == "job errors"
    assert any("failed - broken by the lab" in line["t"] for line in pve3(lab).tasks(upid).log.get())
    assert (status(lab), backups(lab)) == (("running", None), [])


def test_node_that_goes_down_during_a_backup_leaves_the_vm_locked_until_it_boots(cluster):
    lab = cluster
    lab.fault("slow-imports", seconds=60)
    pve3(lab).vzdump.post(vmid=102)
    lab.shell("pve1", "sleep 10")
    lab.fault("node-down", node="pve3")
    assert lab.snapshot()["vms"][102]["config"]["lock"] == "backup"

    lab.clear_faults()
    assert (status(lab), backups(lab)) == (("running", None), [])


def test_backup_privilege_allows_restoring_only_that_vm(cluster):
    lab = cluster
    archive = back_up(lab)
    lab.shell("pve3", "qm stop 102; pveum user add keeper@pve; pveum user token add keeper@pve test --privsep 0")
    lab.shell("pve3", "pveum acl modify /storage --users keeper@pve --roles PVEDatastoreUser")
    lab.shell("pve3", "pveum acl modify /sdn --users keeper@pve --roles PVESDNUser")
    keeper = token_of(lab, "keeper@pve", "test").nodes("pve3")
    assert "VM.Backup" in ended(lab, keeper.vzdump.post(vmid=102))
    with pytest.raises(ResourceException, match="403"):
        keeper.qemu.post(vmid=102, archive=archive, force=1)

    lab.shell("pve3", "pveum acl modify /vms/102 --users keeper@pve --roles PVEVMUser")

    assert ended(lab, keeper.vzdump.post(vmid=102)) == "OK"
    assert ended(lab, keeper.qemu.post(vmid=102, archive=archive, force=1)) == "OK"
    with pytest.raises(ResourceException, match="403"):
        keeper.qemu.post(vmid=201, archive=archive)


def test_archive_shows_its_configuration_only_with_the_privilege_to_back_up(cluster):
    archive = back_up(cluster)
    cluster.shell("pve3", "pveum user add lister@pve; pveum user token add lister@pve test --privsep 0")
    cluster.shell("pve3", "pveum acl modify /storage --users lister@pve --roles PVEDatastoreAdmin")
    lister = token_of(cluster, "lister@pve", "test").nodes("pve3")

    lines = pve3(cluster).vzdump.extractconfig.get(volume=archive).splitlines()

    assert {f"name: {VM}", "#qmdump#map:scsi0:drive-scsi0:vmdata:raw:"} <= set(lines)
    assert [row["volid"] for row in lister.storage("local").content.get(content="backup")] == [archive]
    with pytest.raises(ResourceException, match=r"VM\.Backup"):
        lister.vzdump.extractconfig.get(volume=archive)
    cluster.shell("pve3", f"echo damaged > /var/lib/vz/dump/{archive.partition('/')[2]}")
    with pytest.raises(ResourceException, match="vma config"):
        pve3(cluster).vzdump.extractconfig.get(volume=archive)


def test_retention_spares_the_backups_of_a_container_with_the_vmid(cluster):
    back_up(cluster)
    cluster.shell("pve3", "echo files > /var/lib/vz/dump/vzdump-lxc-102-2025_03_01-01_00_00.tar.zst")

    cluster.shell("pve3", "sleep 2; vzdump 102 --storage local --prune-backups keep-last=1")

    assert sorted(row["subtype"] for row in backups(cluster)) == ["lxc", "qemu"]


def test_retention_removes_the_oldest_backups_of_a_vmid_unless_they_are_protected(cluster):
    def save(rule="keep-last=1"):
        cluster.shell("pve3", f"sleep 2; vzdump 102 --storage local --prune-backups {rule}")
        return [(row["volid"], row.get("protected")) for row in backups(cluster)]

    ((first, _),) = save()
    content = pve3(cluster).storage("local").content
    content(first).put(protected=1)
    save()

    assert [is_protected for _, is_protected in save()] == [1, None]
    content(first).put(protected=0)
    content(first).put(protected=0)
    content(first).put()
    assert first not in dict(save())
    with pytest.raises(ResourceException, match="only backups support"):
        pve3(cluster).storage("vmdata").content(DISK).put(protected=1)
    with pytest.raises(ResourceException, match="does not implement"):
        content(first).put(notes="mine")
    assert "does not implement" in cluster.shell("pve3", "vzdump 102 --prune-backups keep-daily=1 2>&1 || true")


def test_restore_takes_the_room_of_its_data_and_pauses_the_guests_of_a_pool_that_it_fills(cluster):
    lab = cluster
    lab.fault("pod-data", machine=VM, gib=5)
    archive = back_up(lab)
    storage = pve3(lab).storage("vmdata").status
    before = storage.get()["used"]

    lab.shell("pve3", f"qmrestore {archive} 200 --unique")
    assert storage.get()["used"] - before >= 5 << 30

    lab.fault("storage-full", node="pve3", storage="vmdata")
    assert ended(lab, pve3(lab).qemu.post(vmid=201, archive=archive)) != "OK"
    assert status(lab) == ("io-error", None)


@pytest.mark.parametrize(("release", "keys"), [("9.2", {"memory"}), ("9.3", {"memory", "lock", "meta"})])
def test_vm_is_almost_empty_during_its_restore_and_has_a_lock_only_on_a_new_release(cluster, release, keys):
    lab = cluster
    archive = back_up(lab)
    lab.fault("hosts-upgraded", to=release)

    pve3(lab).qemu.post(vmid=200, archive=archive)

    assert config(lab, 200).keys() - {"digest"} == keys

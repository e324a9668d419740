"""How Proxmox handles a change of a VM's OS disk, and which OS boots."""

import pytest
from proxmoxer import ResourceException

from lab.lab_clients import api, ended

VM = "k3s-vm-pve3"
NEW_DISK = "vmdata:0,import-from=local:import/noble.qcow2,discard=on,iothread=1"
OLD, NEW = "vmdata:102/vm-102-disk-0.raw", "vmdata:102/vm-102-disk-1.qcow2"


@pytest.fixture
def cluster(lab):
    """Every VM has one disk and is a member of k3s; pve3 has Ubuntu's image where a token may import it from."""
    lab.reset("healthy", disks=1)
    lab.shell("pve3", "pvesm set local --content iso,vztmpl,backup,import")
    download = "pvesh create /nodes/pve3/storage/local/download-url --content import --filename noble.qcow2"
    lab.shell("pve3", f"{download} --url {lab.env['ISO_URL']}")
    return lab


def pve(lab):
    """The VM on pve3, as a client of the API sees it."""
    return api(lab, "pve3").nodes("pve3").qemu(102)


def disks(lab, **which):
    """The VM's disks by option, without their settings."""
    config = pve(lab).config.get(**which)
    return {name: config[name].partition(",")[0] for name in config if name.startswith(("scsi0", "unused"))}


def volumes(lab):
    return {one["volid"] for one in api(lab, "pve3").nodes("pve3").storage("vmdata").content.get(vmid=102)}


def switch_on(lab):
    lab.shell("pve3", "qm start 102")
    lab.wait_until(lambda: "done" in lab.shell(VM, "cloud-init status || true"))


def identity(lab):
    """Return the machine's identity and the data that was left on its disk."""
    asked = ("cat /etc/machine-id", "hostname -I", "cat /etc/ssh/ssh_host_ed25519_key.pub", "ls /root /usr/local/bin")
    return [lab.shell(VM, line) for line in asked]


@pytest.mark.parametrize("way", ["api", "shell"])
def test_new_os_disk_is_a_fresh_os_and_the_old_disk_brings_back_the_old_one(cluster, way):
    lab = cluster

    def set_disk(value):
        if way == "shell":
            lab.shell("pve3", f"qm set 102 --scsi0 {value}")
        else:
            assert ended(lab, pve(lab).config.post(scsi0=value)) == "OK"

    lab.shell(VM, "touch /root/mine")
    machine_id, address, host_key, files = identity(lab)
    assert "mine" in files and "k3s" in files
    lab.shell("pve3", "qm shutdown 102")

    set_disk(NEW_DISK)
    assert disks(lab) == {"scsi0": NEW, "unused0": OLD}
    switch_on(lab)
    fresh = identity(lab)
    assert fresh[:2] == [machine_id, address]
    assert fresh[2] != host_key
    assert "mine" not in fresh[3] and "k3s" not in fresh[3]
    lab.shell("k3s-server", f"kubectl delete node {VM}")

    lab.shell("pve3", "qm shutdown 102")
    set_disk(f"{OLD},discard=on,iothread=1")
    assert disks(lab) == {"scsi0": OLD, "unused0": NEW}
    switch_on(lab)
    assert identity(lab) == [machine_id, address, host_key, files]
    lab.wait_until(lambda: lab.snapshot()["k3s"][0]["nodes"][VM]["ready"])


def test_disk_for_a_running_vm_is_pending_until_its_next_stop_and_can_be_reverted(cluster):
    lab = cluster
    before = identity(lab)
    assert "can't unplug bootdisk 'scsi0'" in ended(lab, pve(lab).config.post(scsi0=NEW_DISK))
    assert disks(lab) == {"scsi0": NEW}
    assert disks(lab, current=1) == {"scsi0": OLD}
    assert lab.system_disk(102) == OLD

    pve(lab).config.put(revert="scsi0")
    assert disks(lab) == disks(lab, current=1) == {"scsi0": OLD, "unused0": NEW}

    with pytest.raises(ResourceException, match="can't unplug bootdisk 'scsi0'"):
        pve(lab).config.put(scsi0=NEW)
    assert identity(lab) == before
    lab.shell("pve3", "qm shutdown 102")
    assert disks(lab) == {"scsi0": NEW, "unused0": OLD}
    switch_on(lab)
    assert identity(lab)[2:] != before[2:]


@pytest.mark.parametrize("end", ["node", "task"])
def test_interrupted_import_leaves_an_unreferenced_volume_and_pending_settings(cluster, end):
    lab = cluster
    lab.shell("pve3", "qm shutdown 102; qm set 102 --onboot 0")
    lab.fault("slow-imports", seconds=60)
    upid = pve(lab).config.post(scsi0=NEW_DISK, cores=2)
    lab.shell("pve1", "sleep 10")

    if end == "node":
        lab.fault("node-down", node="pve3")
        lab.clear_faults()
    else:
        api(lab, "pve3").nodes("pve3").tasks(upid).delete()
    assert ended(lab, upid) != "OK"

    assert disks(lab) == {"scsi0": OLD}
    assert volumes(lab) >= {OLD, NEW}
    found = f"add unreferenced volume '{NEW}' as 'unused0' to config"
    assert found in lab.shell("pve3", "qm disk rescan --vmid 102 --dryrun 1")
    assert disks(lab) == {"scsi0": OLD}
    config = pve(lab).config
    assert (config.get()["cores"], config.get(current=1)["cores"]) == (2, 1)
    lab.shell("pve3", "qm start 102")
    assert config.get(current=1)["cores"] == 2


def test_long_copy_times_out_after_30_seconds_and_the_disk_is_still_attached(cluster):
    lab = cluster
    lab.shell("pve3", "qm shutdown 102")
    lab.fault("slow-imports", seconds=90)

    with pytest.raises(ResourceException, match=r"596 .*Connection timed out"):
        pve(lab).config.put(scsi0=NEW_DISK)

    assert disks(lab) == {"scsi0": OLD}
    lab.wait_until(lambda: disks(lab) == {"scsi0": NEW, "unused0": OLD})


def test_rollback_puts_the_old_disk_back_as_it_was_at_the_snapshot(cluster):
    lab = cluster
    lab.shell(VM, "touch /root/before")
    before = identity(lab)
    lab.shell("pve3", "qm snapshot 102 safe")
    lab.shell(VM, "touch /root/after")
    lab.shell("pve3", f"qm shutdown 102; qm set 102 --scsi0 {NEW_DISK} --description swapped")

    lab.shell("pve3", "qm rollback 102 safe")

    assert disks(lab) == {"scsi0": OLD, "unused1": NEW}
    assert pve(lab).config.get()["description"].strip() == "swapped"
    switch_on(lab)
    assert identity(lab) == before


def test_disk_of_another_vm_is_neither_kept_nor_destroyed(cluster):
    lab = cluster
    lab.shell("pve3", "qm create 200 --scsi0 vmdata:1; qm shutdown 102")
    theirs = "vmdata:200/vm-200-disk-0.raw"
    lab.shell("pve3", f"qm set 102 --scsi1 {theirs}; qm set 102 --delete scsi1")
    assert disks(lab) == {"scsi0": OLD}

    lab.shell("pve3", f"qm set 102 --unused3 {theirs}; qm set 102 --delete unused3")

    assert disks(lab) == {"scsi0": OLD}
    assert theirs in lab.shell("pve3", "pvesm list vmdata")


def test_old_disk_stays_known_while_its_storage_is_disabled_and_is_not_put_back_then(cluster):
    lab = cluster
    other = NEW_DISK.replace("vmdata", "other")
    lab.shell("pve3", "pvesm add dir other --path /mnt/other --content images; qm shutdown 102")
    lab.shell("pve3", f"pvesm set vmdata --disable 1; qm set 102 --scsi0 {other}")
    assert disks(lab) == {"scsi0": "other:102/vm-102-disk-0.qcow2", "unused0": OLD}

    with pytest.raises(ResourceException, match="failed to update VM 102: storage 'vmdata' is disabled"):
        pve(lab).config.post(scsi0=OLD, background_delay=5)
    with pytest.raises(ResourceException, match="storage 'vmdata' is disabled"):
        pve(lab).config.put(delete="unused0")

    lab.shell("pve3", "pvesm set vmdata --disable 0")
    assert pve(lab).config.post(scsi0=OLD, background_delay=5) is None
    assert disks(lab)["scsi0"] == OLD


def test_new_os_that_never_comes_up_is_exchanged_for_the_old_one_once_that_is_allowed(cluster):
    lab = cluster
    lab.fault("stuck-first-boot", vm=VM)
    lab.shell("pve3", f"qm shutdown 102; qm set 102 --scsi0 {NEW_DISK}; qm start 102")
    lab.shell("pve1", "sleep 300")
    with pytest.raises(ResourceException, match="QEMU guest agent is not running"):
        pve(lab).agent("ping").post()
    lab.shell("pve3", "qm stop 102")

    lab.fault("task-fails", kind="qmconfig")
    assert ended(lab, pve(lab).config.post(scsi0=OLD)) == "broken by the lab"
    assert disks(lab) == {"scsi0": NEW, "unused0": OLD}
    lab.clear_faults()
    lab.fault("stuck-first-boot", vm=VM)

    assert ended(lab, pve(lab).config.post(scsi0=OLD)) == "OK"
    switch_on(lab)
    lab.wait_until(lambda: pve(lab).agent("ping").post() is not None)


def test_with_both_os_disks_plugged_in_a_start_may_bring_up_the_old_os(cluster):
    lab = cluster
    lab.shell(VM, "touch /root/old")
    lab.shell("pve3", f"qm shutdown 102; qm set 102 --scsi0 {NEW_DISK}; qm set 102 --scsi7 {OLD}")
    assert disks(lab) == {"scsi0": NEW}

    switch_on(lab)

    assert lab.system_disk(102) == NEW
    assert "old" in lab.shell(VM, "ls /root")


@pytest.mark.parametrize(("other_wins", "root", "boot"), [("none", "a", "a"), ("boot", "a", "b"), ("both", "b", "b")])
def test_root_and_boot_files_may_each_come_from_either_os_disk(cluster, other_wins, root, boot):
    lab = cluster
    lab.fault("boot-race", other_wins=other_wins)
    lab.shell("pve3", f"qm shutdown 102; qm set 102 --scsi0 {NEW_DISK}; qm set 102 --scsi7 {OLD}")

    switch_on(lab)

    rows = lab.shell(VM, "lsblk -rnpo NAME,PKNAME,SERIAL,FSTYPE,LABEL,MOUNTPOINTS").splitlines()
    assert f"/dev/sd{root}1 /dev/sd{root}  ext4 cloudimg-rootfs /" in rows
    assert f"/dev/sd{boot}16 /dev/sd{boot}  ext4 BOOT /boot" in rows

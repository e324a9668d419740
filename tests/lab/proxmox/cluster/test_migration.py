"""Migration, HA and replication of VMs, according to the Proxmox source code."""

import re

import pytest

from lab.lab_clients import api
from pvelab.admin import SeedFailed

VM = "k3s-vm-pve3"
LIVE = "qm migrate 102 pve1 --online --with-local-disks"
ON_BOTH = "pvesm set vmdata --nodes pve1,pve3"


@pytest.fixture(autouse=True)
def healthy(lab):
    lab.reset("healthy")


def vm(lab, vmid=102):
    return lab.snapshot()["vms"][vmid]


def test_running_vm_continues_without_a_boot_on_the_other_node_with_its_disks(lab):
    boot_id = lab.shell(VM, "cat /proc/sys/kernel/random/boot_id")

    said = lab.shell("pve3", f"{ON_BOTH}; {LIVE}")

    assert "found local disk 'vmdata:102/vm-102-disk-1.raw' (attached)" in said
    assert "migration finished successfully (duration 00:00:" in said
    assert (vm(lab)["node"], vm(lab)["status"]) == ("pve1", "running")
    assert lab.shell(VM, "cat /proc/sys/kernel/random/boot_id") == boot_id
    assert [lab.shell(node, "pvesm list vmdata").count("vm-102-") for node in ("pve1", "pve3")] == [3, 0]


def test_stopped_vm_boots_from_another_storage_of_the_other_node(lab):
    lab.shell("k3s-vm-pve1", "echo mine > /root/note")

    lab.shell("pve1", "qm stop 100; qm set 100 --delete net1; qm migrate 100 pve3 --targetstorage vmdata")
    lab.shell("pve3", "qm set 100 --memory 2048; qm start 100")

    assert vm(lab, 100)["config"]["scsi20"].startswith("vmdata:100/vm-100-disk-1.raw,")
    assert lab.shell("k3s-vm-pve1", "cat /root/note") == "mine\n"


@pytest.mark.parametrize(
    ("line", "refusal"),
    [
        ("qm migrate 102 pve3", "target is local node."),
        ("qm migrate 102 pve1", "can't migrate running VM without --online"),
        (LIVE, "storage 'vmdata' is not available on node 'pve1'"),
        (f"{ON_BOTH}; qm migrate 102 pve1 --online", "without with-local-disks option"),
        ("qm stop 102; qm migrate 102 pve2 --targetstorage local-zfs", "from storage type 'dir' to 'zfspool'"),
        (f"{ON_BOTH}; qm stop 102; qm set 102 --usb0 host=1-1; {LIVE}", "uses local devices: usb0"),
        (f"{ON_BOTH}; qm snapshot 102 s1; {LIVE}", "not implemented in the lab"),
    ],
)
def test_impossible_migration_is_refused(lab, line, refusal):
    said = lab.shell("pve3", f"{line} 2>&1 || echo refused")

    assert refusal in said
    assert said.endswith("refused\n")
    assert vm(lab)["node"] == "pve3"
    assert "lock" not in vm(lab)["config"]


def test_vm_under_ha_is_stopped_started_and_migrated_by_its_manager_a_little_later(lab):
    lab.shell("pve3", f"{ON_BOTH}; ha-manager add vm:102")

    assert lab.shell("pve3", "qm shutdown 102") == "Requesting HA stop for VM 102\n"
    assert lab.shell("pve3", "ha-manager config; qm status 102") == "vm:102\n\tstate stopped\n\nstatus: running\n"
    lab.wait_until(lambda: vm(lab)["status"] == "stopped")
    lab.shell("pve3", "ha-manager set vm:102 --state started")
    lab.wait_until(lambda: vm(lab)["status"] == "running")
    assert lab.shell("pve3", "qm migrate 102 pve1 --online") == "Requesting HA migration for VM 102 to node pve1\n"
    lab.wait_until(lambda: vm(lab)["node"] == "pve1")

    lab.shell("pve1", "ha-manager remove vm:102")
    assert api(lab).nodes("pve1").qemu(102).status.current.get()["ha"] == {"managed": 0}


def test_replication_job_stays_a_while_after_it_is_deleted_and_keeps_its_vm(lab):
    lab.shell("pve2", "pvesr create-local-job 101-0 pve1; qm stop 101; pvesr delete 101-0 --keep 1")

    assert lab.shell("pve2", "pvesr list").splitlines()[1].split() == ["101-0", "local/pve1", "*/15", "-", "yes"]
    with pytest.raises(SeedFailed, match="There is a replication job '101-0' for guest '101'"):
        lab.shell("pve2", "qm destroy 101")
    lab.wait_until(lambda: api(lab).cluster.replication.get() == [])


@pytest.mark.parametrize(
    ("line", "refusal"),
    [
        ("pvesr create-local-job 100-0 pve2", "No replicatable volumes found"),
        ("pvesr create-local-job 101-0 pve2", "Source and target must not be identical"),
        ("pvesr schedule-now 101-0", "no such replication job '101-0'"),
        ("ha-manager remove vm:101", "cannot delete service 'vm:101', not HA managed!"),
        ("ha-manager relocate vm:101 pve1", "unknown command 'ha-manager relocate'"),
    ],
)
def test_refused_request_gives_the_reason(lab, line, refusal):
    with pytest.raises(SeedFailed, match=re.escape(refusal)):
        lab.shell("pve2", line)


def test_node_without_kvm_takes_a_stopped_vm_but_cannot_start_it(lab):
    lab.fault("no-kvm", node="pve1")
    lab.shell("pve3", f"{ON_BOTH}; qm stop 102; qm migrate 102 pve1")

    assert "vmx" not in lab.shell("pve1", "pvesh get /nodes/pve1/status --output-format json")
    assert "KVM virtualisation configured, but not available" in lab.shell("pve1", "qm start 102 2>&1 || true")


def test_outdated_node_takes_no_vm_with_a_uid(lab):
    lab.fault("node-outdated", node="pve1")
    lab.look(lambda world: world.vms[102].config.update(meta="uid=abcdefghijklmnopqrst"))

    assert "pve-manager/9.2.2/" in lab.shell("pve1", "pvesh get /nodes/pve1/status --output-format json")
    assert "requires 9.2.33 or newer" in lab.shell("pve3", f"{ON_BOTH}; {LIVE} 2>&1 || true")


def test_lvs_shows_how_much_of_a_thin_disk_is_allocated(lab):
    query = "lvs --noheadings --options data_percent pve/vm-900-disk-0"
    assert "Failed to find logical volume" in lab.shell("pve1", f"{query} 2>&1 || true")

    lab.shell("pve1", "pvesm alloc local-lvm 900 vm-900-disk-0 4G")

    assert lab.shell("pve1", query) == "  0.00\n"

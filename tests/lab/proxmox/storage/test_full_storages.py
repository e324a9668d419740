"""What guests write takes room on thin storages, and a full one stops the VMs on it."""

import pytest

from lab.lab_clients import api
from pvelab.spec import GIB


def used_gib(lab, node, storage):
    return api(lab).nodes(node).storage(storage).status.get()["used"] / GIB


def states(lab):
    return {vmid: vm["status"] for vmid, vm in lab.snapshot()["vms"].items()}


@pytest.mark.parametrize("disks", [1, 2])
@pytest.mark.parametrize(("node", "storage"), [("pve1", "local-lvm"), ("pve3", "vmdata")])
def test_what_a_guest_writes_takes_room_on_a_thin_storage(lab, node, storage, disks):
    lab.reset("healthy", disks=disks)
    before = used_gib(lab, node, storage)

    lab.fault("pod-data", machine=f"k3s-vm-{node}", gib=3)

    assert used_gib(lab, node, storage) - before == pytest.approx(3, abs=0.01)


def test_full_pool_stops_every_vm_on_it_until_there_is_room(lab):
    lab.reset("healthy")
    lab.shell("pve1", "qm create 500 --memory 512 --scsi0 local-lvm:8 --start 1; qm create 501 --memory 512 --start 1")
    lab.fault("storage-full", node="pve1", storage="local-lvm")

    lab.fault("pod-data", machine="k3s-vm-pve1", gib=1)

    assert states(lab) == {100: "io-error", 101: "running", 102: "running", 500: "io-error", 501: "running"}
    lab.shell("pve1", "qm resume 100; qm stop 500; qm start 500")
    assert states(lab)[100] == states(lab)[500] == "io-error"
    lab.clear_faults()
    lab.shell("pve1", "qm resume 100")
    assert states(lab)[100] == "running"


def test_vm_with_a_preallocated_disk_is_not_stopped(lab):
    lab.reset("healthy")
    lab.shell("pve2", "pvesm set local-zfs --sparse 0")
    lab.fault("storage-full", node="pve2", storage="local-zfs")

    lab.fault("pod-data", machine="k3s-vm-pve2", gib=1)

    assert states(lab)[101] == "running"

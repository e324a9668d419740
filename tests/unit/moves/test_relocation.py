"""What keeps a VM from moving to another host, where its disks go, and how much memory it gets back."""

from dataclasses import replace
from unittest.mock import Mock

import pytest

from homelab.clients.proxmox.client import Proxmox
from homelab.errors import NodeFailed
from homelab.model import GIB, BridgeState, HostStatus, ProxmoxHost, Verdict, VmConfig, VolumeRow
from homelab.model.settings import ApiToken, Secret
from homelab.model.vm_record import ShrunkMemory
from homelab.moves.relocation import plan_relocation
from homelab.recovery.sizes import Fit
from homelab.state import vm_notes
from unit.builders import CONFIG, STORAGE, config, node_config, node_facts, vm
from unit.contexts import context

NAME = "k3s-vm-pve1"
TARGET = ProxmoxHost("pve2", "192.0.2.2", is_online=True, is_local=False)
DISK, CLOUD_INIT = "here:vm-107-disk-0", "here:vm-107-cloudinit"
NAS = STORAGE._replace(name="nas", kind="nfs", is_shared=True)
HOST = HostStatus(600, 8, 32 * GIB, 30 * GIB, "9.3.1", cpu_flags=frozenset({"vmx", "aes"}))
WITH_UID = {"meta": "creation-qemu=11.1.0,uid=abcdefghijklmnopqrst"}


def storage(name, kind="lvmthin", free_gib=50):
    return STORAGE._replace(name=name, kind=kind, free_bytes=free_gib * GIB, total_bytes=100 * GIB)


class Home:
    """A VM on pve1 with a disk of 30 GiB, of which 10 are in use, and a host pve2 with these storages."""

    def __init__(self, monkeypatch, there=None, *, kind="lvmthin", values=None, leftovers=(), **status):
        found = vm(**status)
        kept = {key: found.config.values[key] for key in ("name", "smbios1")}
        usual = {"memory": "4096", "net0": "virtio,bridge=vmbr0", "scsi0": DISK, "ide2": f"{CLOUD_INIT},media=cdrom"}
        self.vm = found._replace(config=VmConfig(kept | usual | {"boot": "order=scsi0"} | (values or {})))
        self.block = node_config()
        self.token = None
        self.fit = Fit({NAME: {}}, {}, [])
        storages = {"pve1": [storage("here", kind), NAS], "pve2": [storage("here", kind)] if there is None else there}
        own = [drive.volume for drive in self.vm.config.drives if "vm-107" in drive.volume]

        def list_vm_disks(host, name, vmid):
            volumes = [volume for volume in (own if host == "pve1" else leftovers) if volume.startswith(f"{name}:")]
            return [VolumeRow(one, "images", 0 if "cloudinit" in one else 30 * GIB, vmid) for one in volumes]

        self.pve = Mock(Proxmox, links={})
        self.pve.storages.side_effect = storages.get
        self.pve.list_vm_disks.side_effect = list_vm_disks
        self.pve.allocated_bytes.side_effect = lambda _, volume: 0 if "cloudinit" in volume else 10 * GIB
        self.pve.bridges.return_value = [BridgeState("vmbr0", is_active=True)]
        self.pve.replication_jobs.return_value = ()
        self.pve.host.return_value = HOST
        self.pve.has_snapshots.return_value = False
        self.pve.uses_ssh.return_value = False
        monkeypatch.setattr("homelab.moves.moved_disks.list_usable_storages", lambda _, host: storages[host])
        monkeypatch.setattr("homelab.moves.relocation.fit_to_hosts", self._fit)
        self.room_mib = 0

    def _fit(self, _context, arrivals):
        is_too_large = 0 < self.room_mib < arrivals[0].block.memory_mib
        return Fit({NAME: {"memory": str(self.room_mib)}}, {}, []) if is_too_large else self.fit

    def plan(self, *sizes_mib, is_in_journal=False):
        """`sizes_mib` has the VM's memory before and after a recovery. Earlier versions had it in the journal."""
        settings = replace(config(self.block), api=CONFIG.api._replace(token=self.token))
        run = context(self.pve, config=settings)
        found = self.vm
        if sizes_mib and is_in_journal:
            run.journal.note("memory-shrunk", uuid=found.config.uuid, former_mib=sizes_mib[0], mib=sizes_mib[1])
        elif sizes_mib:
            record = vm_notes.read(found.config)._replace(shrunk_memory=ShrunkMemory(*sizes_mib))
            found = vm_notes.as_if_saved(found, record)
        return plan_relocation(run, node_facts(Verdict.HEALTHY, found, config=self.block), TARGET)

    def refuse(self):
        with pytest.raises(NodeFailed, match=f"cannot move {NAME} to pve2") as raised:
            self.plan()
        return f"{raised.value.why}\n{raised.value.cure}"


@pytest.mark.parametrize(
    ("values", "words"),
    [
        ({"hostpci0": "01:00"}, "(hostpci0)"),
        ({"usb0": "mapping=zigbee"}, "(usb0)"),
        ({"serial1": "/dev/ttyS0"}, "(serial1)"),
        ({"scsi2": "/dev/disk/by-id/ata-1"}, "(scsi2)"),
        ({"ide0": "cdrom,media=cdrom"}, "(ide0)"),
        ({"ide0": "local:iso/rescue.iso,media=cdrom"}, "(ide0)"),
        ({"ide0": "nas:iso/rescue.iso,media=cdrom"}, "(ide0)"),  # the other host lacks the NAS
        ({"hookscript": "local:snippets/hook.pl"}, "(hookscript)"),
        ({"cicustom": "user=local:snippets/mine.yaml"}, "(cicustom user)"),
        ({"net1": "virtio,bridge=vmbr1"}, "vmbr1"),
        ({"scsi2": "nas:107/vm-107-disk-0.raw"}, "lacks the shared storage nas"),
        ({"scsi2": "gone:vm-107-disk-1"}, "cannot copy its disk gone:"),
        ({"scsi2": "here:vm-9999-pvc-1"}, "cannot copy its disk here:vm-9999"),
        ({"scsi0": "here:base-9000-disk-0/vm-107-disk-0"}, "cannot copy its disk here:base-"),
    ],
)
def test_vm_that_needs_something_of_its_host_is_refused(monkeypatch, values, words):
    assert words in Home(monkeypatch, values=values).refuse()


@pytest.mark.parametrize(
    ("values", "host", "words"),
    [
        ({}, {"cpu_flags": {"aes"}}, "Enable virtualization"),
        ({"cpu": "x86-64-v3,flags=+pcid"}, {}, "cannot run the type x86-64-v3"),
        (WITH_UID, {"version": "9.2.4"}, "9.2.4 on that host is too old"),
        ({}, {"cpu_flags": {"svm"}}, ""),
        ({"kvm": "0", "cpu": "x86-64-v3"}, {"cpu_flags": {"aes"}}, ""),
        ({"cpu": "x86-64-v2-AES"}, {}, ""),
        ({}, {"version": "8.4.1"}, ""),
        (WITH_UID, {"version": "9.2.33"}, ""),
        (WITH_UID, {"version": "", "cpu_flags": set()}, ""),
    ],
)
def test_host_is_refused_only_if_its_cpu_or_its_version_rules_the_vm_out(monkeypatch, values, host, words):
    home = Home(monkeypatch, values=values)
    home.pve.host.return_value = HOST._replace(**host)

    assert words in home.refuse() if words else home.plan().target == TARGET


@pytest.mark.parametrize(("kind", "text"), [("lvmthin", "At 1 Gbit/s, that takes about 5 minutes."), ("zfspool", "")])
def test_copy_takes_the_time_of_the_whole_disk_except_on_zfs(monkeypatch, kind, text):
    assert Home(monkeypatch, kind=kind).plan().disks.describe_duration() == text


def test_shared_files_and_disks_and_an_empty_drive_are_no_obstacle(monkeypatch):
    values = {"ide0": "nas:iso/a.iso,media=cdrom", "ide1": "none,media=cdrom", "serial0": "socket"}
    values |= {"scsi2": "nas:107/vm-107-disk-0.raw", "hookscript": "nas:snippets/hook.pl"}

    assert Home(monkeypatch, [storage("here"), NAS], values=values).plan().disks.size_bytes == 30 * GIB


def test_vm_that_proxmox_moves_by_other_means_is_refused(monkeypatch):
    assert "HA manages it" in Home(monkeypatch, is_ha_managed=True).refuse()

    home = Home(monkeypatch)
    home.pve.replication_jobs.return_value = ("107-0",)
    assert "replicates it" in home.refuse()


@pytest.mark.parametrize(
    ("fit", "words"),
    [
        (Fit({NAME: {"memory": "2048"}}, {}, []), "lower VM_MEMORY_1"),
        (Fit({NAME: {"cores": "2"}}, {}, []), "lower VM_CORES_1"),
        (Fit({}, {}, ["It cannot be read."]), "not known to have enough memory"),
    ],
)
def test_vm_that_would_have_to_shrink_is_refused(monkeypatch, fit, words):
    home = Home(monkeypatch)
    home.fit = fit

    assert words in home.refuse()


@pytest.mark.parametrize(
    ("kind", "there", "chosen"),
    [
        pytest.param("lvmthin", [storage("here", free_gib=20), storage("big", free_gib=90)], "", id="its name fits"),
        pytest.param("lvmthin", [storage("here", free_gib=19), storage("b", free_gib=20)], "b", id="a tenth stays"),
        pytest.param("lvmthin", [storage("a"), storage("b", "dir", 60), NAS], "b", id="the most room, but no NAS"),
        pytest.param("lvmthin", [storage("z", "zfspool", 90), storage("a")], "a", id="not to ZFS"),
        pytest.param("zfspool", [storage("z", "zfspool", 20), storage("a")], "z", id="ZFS only to ZFS"),
        pytest.param("lvmthin", [storage("thick", "lvm", 30)], "thick", id="a thick storage may be filled"),
    ],
)
def test_disks_keep_their_storage_or_go_to_the_one_with_the_most_room(monkeypatch, kind, there, chosen):
    relocation = Home(monkeypatch, there, kind=kind).plan()

    assert relocation.disks.storage == chosen
    assert (chosen or "here") in relocation.edits.values()


@pytest.mark.parametrize(
    ("options", "there", "words"),
    [
        ({}, [storage("here", free_gib=19)], "here there needs 1 GiB more"),
        ({}, [storage("thick", "lvm", 29)], "thick there needs 1 GiB more"),
        ({"values": {"unused0": "here:vm-107-disk-1"}}, [storage("here", free_gib=29)], "prune k3s-vm-pve1"),
        ({"leftovers": [DISK]}, [storage("here", free_gib=19)], "may hold newer data"),
        ({"kind": "zfspool"}, [storage("a")], "can take disks from zfspool"),
        ({"kind": "dir", "values": {"scsi0": "here:107/vm-107-disk-0.qcow2"}}, [storage("a")], "disks from dir"),
        ({}, [], "can take disks from lvmthin"),
    ],
)
def test_disks_that_fit_nowhere_are_refused(monkeypatch, options, there, words):
    assert words in Home(monkeypatch, there, **options).refuse()


def test_thick_zfs_volume_needs_its_whole_size_in_a_sparse_pool(monkeypatch):
    home = Home(monkeypatch, [storage("here", "zfspool", 40)], kind="zfspool")
    home.pve.is_sparse.side_effect = lambda host, _: host == "pve2"

    assert "needs 3 GiB more" in home.refuse()


def test_only_a_leftover_cloud_init_drive_is_to_be_deleted(monkeypatch):
    disks = Home(monkeypatch, leftovers=[DISK, CLOUD_INIT]).plan().disks

    assert (disks.left_cloud_init, disks.leftovers) == ([CLOUD_INIT], [DISK])


@pytest.mark.parametrize(
    ("granted", "has_root", "result"),
    [
        (("VM.Migrate", "Datastore.AllocateSpace"), False, False),
        (("VM.Migrate",), True, True),
        (("VM.Migrate",), False, "lacks Datastore.AllocateSpace on /storage/other"),
        (("Datastore.AllocateSpace",), False, "lacks VM.Migrate on /vms"),
    ],
)
def test_root_migrates_for_a_token_that_may_not_or_the_move_is_refused(monkeypatch, granted, has_root, result):
    home = Home(monkeypatch, [storage("other")])
    home.token = ApiToken("homelab@pve", "provision", Secret("secret"))
    home.pve.granted.return_value = dict.fromkeys(granted, 1)
    home.pve.has_root.return_value = has_root

    assert result in home.refuse() if isinstance(result, str) else home.plan().needs_root is result


@pytest.mark.parametrize(
    ("sizes_mib", "room_mib", "memory_mib"),
    [
        pytest.param((8192, 4096), 0, 8192, id="all of it"),
        pytest.param((8192, 4096), 6144, 6144, id="as much as fits"),
        pytest.param((8192, 4096), 4096, 0, id="no more fits"),
        pytest.param((8192, 3072), 0, 0, id="resized since"),
        pytest.param((), 0, 0, id="never shrunk"),
    ],
)
@pytest.mark.parametrize("is_in_journal", [False, True])
def test_memory_that_a_recovery_took_comes_back(monkeypatch, sizes_mib, room_mib, memory_mib, is_in_journal):
    home = Home(monkeypatch)
    home.block = node_config(memory_mib=4096)
    home.room_mib = room_mib

    relocation = home.plan(*sizes_mib, is_in_journal=is_in_journal)

    assert relocation.memory_mib == memory_mib
    assert relocation.edits.get("VM_MEMORY_1") == (f"{memory_mib // 1024}G" if memory_mib else None)

"""What a rollback may take from a VM's notes."""

import pytest

from homelab.model import TAG_UNFINISHED, Rebuild, VmConfig
from homelab.planning.options.noted_values import keep_harmless
from homelab.state import vm_notes

VM = VmConfig(
    {
        "boot": "order=scsi0",
        "scsi0": "tank:vm-100-disk-0,ssd=1",
        "scsi1": "tank:vm-100-disk-2",
        "scsi2": "tank:vm-100-disk-3",
        "scsi30": "tank:vm-100-cloudinit,media=cdrom",
        "unused0": "tank:vm-100-disk-4",
    }
)
DECLARED = {"args", "hostpci0", "scsi0", "scsi1", "ide0"}


def test_ordinary_values_and_the_removal_of_new_hardware_are_kept():
    noted = {
        "memory": "4096",
        "machine": "pc",
        "ipconfig0": "ip=dhcp",
        "net0": "virtio=BC:24:11:00:00:0A,bridge=vmbr0",
        "scsi0": "tank:vm-100-disk-0",
        "ide2": "tank:vm-100-cloudinit,media=cdrom",
        **dict.fromkeys(("args", "usb0", "scsi1", "scsi30"), ""),
    }

    assert keep_harmless(noted, VM, DECLARED) == noted


@pytest.mark.parametrize(
    ("name", "text"),
    [
        ("args", "-no-hpet"),
        ("hookscript", ""),
        ("hostpci0", "01:00"),
        ("virtiofs0", "photos"),
        ("serial1", "/dev/ttyS0"),
        ("cicustom", "vendor=local:snippets/a.yaml"),
        ("ide0", "/dev/sda,media=cdrom"),
        ("ide0", "tank:vm-200-disk-0,media=cdrom"),
        ("scsi1", "file=tank:vm-200-disk-0"),
        ("scsi0", "tank:vm-100-cloudinit"),
        ("scsi0", ""),
        ("scsi2", ""),
        ("unused0", ""),
        ("delete", "unused0"),
    ],
)
def test_value_that_reaches_beyond_the_vm_or_takes_a_disk_is_dropped(name, text):
    assert keep_harmless({name: text}, VM, DECLARED) == {}


@pytest.mark.parametrize(("slot", "is_read"), [("scsi0", True), ("args", False)])
def test_rebuild_is_read_only_if_it_names_a_disk_slot(slot, is_read):
    rebuild = Rebuild(
        started_at=1e9, slot=slot, old_slot_value="tank:vm-100-disk-4", was_running=True, installs_new_os=True
    )
    notes = vm_notes.render_notes(vm_notes.read(VM)._replace(unfinished_rebuild=rebuild))

    noted = VmConfig({"description": notes, "tags": TAG_UNFINISHED})

    assert (vm_notes.read(noted).unfinished_rebuild is not None) is is_read

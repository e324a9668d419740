"""What the refusal says if a VM must not be switched off from here, or would not start again."""

from unittest.mock import Mock

from homelab.errors import Refused
from homelab.health_checker.disruption_hazards.inspection import Inspection
from homelab.health_checker.disruption_hazards.proxmox import find_own_vm, find_start_obstacles
from homelab.planning.disruption.hazards import Disruption, Effect
from unit.builders import vm
from unit.contexts import context


def test_commands_that_restart_homelabs_own_vm_also_remove_its_settings():
    run = context(None, own_macs=frozenset(vm().config.macs.values()))
    step = Disruption(Effect.RESTART, vm(), {"machine": "q35", "ide2": ""})

    (evidence,) = find_own_vm(Inspection(run, None, step))

    assert evidence.cure.endswith("qm set 107 --machine q35 --delete ide2\n  qm reboot 107")


def test_vm_whose_storage_was_removed_is_not_restarted():
    gone = Refused("cannot list the disks", "storage 'local-zfs' does not exist", status=500)
    pve = Mock(**{"storages.return_value": [], "list_vm_disks.side_effect": gone})

    (evidence,) = find_start_obstacles(Inspection(context(pve), None, Disruption(Effect.RESTART, vm())))

    assert "storage local-zfs, which no longer exists" in evidence.why
    assert evidence.cure.startswith("Add storage local-zfs again")

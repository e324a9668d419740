"""What keeps a VM from being deleted if Proxmox does not show all of it."""

import pytest

from homelab.health_checker.risks import RiskAssessor
from unit.builders import STOPPED, vm
from unit.contexts import context
from unit.observing import NO_ANSWER, NO_K3S, Asked
from unit.proxmox_reads import ProxmoxReads


@pytest.mark.parametrize(("failing", "is_kept"), [({}, False), ({"present_config": NO_ANSWER}, True)])
def test_vm_is_kept_if_the_disks_that_it_has_until_its_next_start_are_unknown(failing, is_kept):
    found = vm(**STOPPED)
    assessor = RiskAssessor(context(ProxmoxReads([found], failing=failing)), Asked(NO_K3S))

    guards = assessor.reasons_against_deleting(found, "k3s-vm-pve1", NO_K3S)

    assert ["qm config 107 --current" in guard.cure for guard in guards] == [True] * is_kept

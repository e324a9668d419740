"""The removal of the vendor-data snippet that earlier versions gave to VMs."""

from unittest.mock import Mock

from homelab.errors import Unreachable
from homelab.model import Status
from homelab.state.legacy.snippets import remove_old_snippet
from unit.builders import vm

SNIPPET = "local:snippets/homelab-vendor-0123abcd.yaml"


def test_file_is_kept_if_the_vm_still_needs_it_to_start():
    found = vm({"cicustom": f"vendor={SNIPPET}"})
    pve = Mock(**{"set_vm.side_effect": Unreachable("pve1", "no route"), "is_used_by_vms.return_value": False})

    after, (outcome,) = remove_old_snippet(pve, "pve1", found)

    assert (after, outcome.status) == (found, Status.SKIPPED)
    assert outcome.what == f"VM k3s-vm-pve1 still has the unneeded snippet {SNIPPET}"
    pve.delete_volume.assert_not_called()

"""A rebuild is held back if the network, and not one VM's OS, seems to prevent logins."""

from unittest.mock import Mock

import pytest

from homelab.errors import Interrupted, NodeFailed
from homelab.guest.access.login import NoSshResponse
from homelab.health_checker.disruption_hazards.blocked_ssh import find_blocked_ssh
from homelab.health_checker.disruption_hazards.inspection import Inspection
from homelab.model import VmRow
from homelab.planning.specification.data_disk import SERIAL
from unit.builders import config, node_config, vm
from unit.contexts import context

SILENT = NoSshResponse("SSH does not respond")
REJECTS = NodeFailed("the login was refused")


def inspect(own_login, other_login):
    rows = [VmRow(106 + n, f"pve{n}", f"k3s-vm-pve{n}", is_running=True) for n in (1, 2)]
    pve = Mock(**{"cluster_vms.return_value": rows})
    k3s = Mock(**{"guests.connect.side_effect": own_login, "guests.connect_once.side_effect": other_login})
    run = context(pve, config=config(node_config(1), node_config(2)))
    return list(find_blocked_ssh(Inspection(run, k3s, Mock(vm=vm(), is_rebuild=True))))


@pytest.mark.parametrize(
    ("own_login", "other_login", "is_blocked"),
    [
        (SILENT, SILENT, True),
        (SILENT, None, False),
        (SILENT, REJECTS, False),
        (REJECTS, SILENT, False),
        (None, SILENT, False),
    ],
)
def test_ssh_counts_as_blocked_only_if_no_vm_responds(own_login, other_login, is_blocked):
    assert bool(inspect(own_login, other_login)) == is_blocked


def test_ctrl_c_is_not_taken_for_a_response():
    with pytest.raises(Interrupted):
        inspect(SILENT, Interrupted("interrupted"))


@pytest.mark.parametrize(("disks", "is_blocked"), [({}, False), ({"scsi20": f"zfs:data,serial={SERIAL}"}, True)])
def test_only_vm_is_held_back_only_if_force_would_keep_its_data(disks, is_blocked):
    k3s = Mock(**{"guests.connect.side_effect": SILENT})
    run = context(Mock(**{"cluster_vms.return_value": []}), config=config(node_config(1)))

    evidence = list(find_blocked_ssh(Inspection(run, k3s, Mock(vm=vm(disks), is_rebuild=True))))

    assert ["--force" in one.cure for one in evidence] == ([True] if is_blocked else [])

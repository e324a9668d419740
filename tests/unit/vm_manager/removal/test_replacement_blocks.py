"""The edits of `.env` with which `--place` moves the block of a dead host."""

from unittest.mock import Mock

import pytest

from homelab.errors import CannotBegin, Unreachable
from homelab.model import ProxmoxHost
from homelab.vm_manager.removal.replacement_blocks import plan_places
from unit.builders import config, node_config
from unit.contexts import context

BLOCK = node_config(bridges=("vmbr0", "vmbr1"))


def place(places):
    """Plan to move the block of pve1 in a cluster where only pve2 is online, and cannot list what it has."""
    pve = Mock()
    pve.members.return_value = [
        ProxmoxHost("pve2", "192.0.2.12", is_online=True, is_local=True),
        ProxmoxHost("pve3", "192.0.2.13", is_online=False, is_local=False),
    ]
    pve.bridges.side_effect = pve.storages.side_effect = Unreachable("pve2", "no route")
    return plan_places(context(pve, config=config(BLOCK)), [BLOCK], "pve1", places)


def test_block_that_is_placed_nowhere_is_disabled():
    assert place({"pve1": "none"}) == ({"NODE_ENABLED_1": "0"}, {"pve1"})


def test_block_keeps_its_storage_and_cards_if_the_new_host_cannot_list_its_own():
    edits, _ = place({"pve1": "pve2"})

    assert edits == {"NODE_1": "pve2", "NODE_HOST_1": "192.0.2.12", "VM_NAME_1": "k3s-vm-pve1"}


@pytest.mark.parametrize(
    ("places", "why", "cure"),
    [
        ({"pve1": "pve3"}, "no such Proxmox host is online", "Use --place pve1=NEW, where NEW is one of pve2, none."),
        ({"pve1": "pve2", "vmbr0": "none"}, "a VM needs its first network card", "Name a bridge for it."),
    ],
    ids=["offline-host", "no-first-card"],
)
def test_place_that_cannot_work_is_refused(places, why, cure):
    with pytest.raises(CannotBegin, match="cannot use --place") as refusal:
        place(places)

    assert (refusal.value.why, refusal.value.cure) == (why, cure)

"""Moving blocks to another node yields valid settings, in which no other VM has changed."""

from itertools import product

import pytest

from homelab.config.block_moves import Destination, plan_move
from homelab.config.loader import load
from homelab.config.writer import set_keys
from homelab.model import ProxmoxHost
from homelab.model.settings import Via

BLOCKS = {
    1: {"NODE": "a", "NODE_HOST": "192.0.2.1", "STORAGE": "local", "IMG_STORAGE": "lvm", "NETWORK_IFACES": "vmbr5.40"},
    2: {"NODE": "b", "STORAGE": "zfs", "SSH_PORT": "2222", "VMID": "101"},
    3: {"NODE": "a", "VM_NAME": "second-on-a"},
    4: {"NODE": "b", "VM_NAME": "second-on-b"},
    5: {"NODE": "c", "IMG_STORAGE": "tank", "NETWORK_IFACES": "lan,san", "NODE_OFTEN_OFF": "1"},
}
KEPT = ("name", "vm_name", "host", "ssh_port", "disk_storage", "bridges", "vmid", "is_often_off")


@pytest.fixture
def move(tmp_path, monkeypatch):
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    file = tmp_path / ".env"
    file.write_text("".join(f"{key}_{n}={text}\n" for n, block in BLOCKS.items() for key, text in block.items()))

    def move(number, node, replacements, others=()):
        before = load(file, Via.SSH, {})
        destinations = {
            moved: Destination(ProxmoxHost(name, "192.0.2.9", is_online=True, is_local=False), replacements)
            for moved, name in ((number, node), *others)
        }
        set_keys(file, plan_move(before, destinations), "old")
        return before.nodes, load(file, Via.SSH, {}).nodes

    return move


def test_blocks_of_one_host_that_go_to_different_hosts_keep_nothing_of_it(move):
    _, (first, on_b, second, _, on_c) = move(1, "b", {}, others=[(3, "c")])

    for moved, neighbour in ((first, on_b), (second, on_c)):
        assert (moved.host, moved.disk_storage) == (neighbour.host, neighbour.disk_storage)


@pytest.mark.parametrize(
    "replacements", [{}, {"lvm": "ssd", "zfs": "ssd", "vmbr0": "vmbr7"}], ids=["default", "chosen"]
)
@pytest.mark.parametrize(("number", "node"), list(product(BLOCKS, "abcd")))
def test_moved_block_keeps_its_vm_name_and_changes_no_other_block(move, number, node, replacements):
    for old, new in zip(*move(number, node, replacements), strict=True):
        if old.number == number:
            assert (new.name, new.vm_name, new.vmid) == (node, old.vm_name, None)
        else:
            assert [getattr(new, field) for field in KEPT] == [getattr(old, field) for field in KEPT]


@pytest.mark.parametrize(
    ("number", "node", "replacements", "expected"),
    [
        (1, "b", {}, (None, "zfs", ("vmbr0.40",))),
        (2, "a", {}, ("192.0.2.1", "lvm", ("vmbr5.40",))),
        (2, "a", {"zfs": "ssd", "vmbr0": "vmbr7"}, ("192.0.2.1", "ssd", ("vmbr7",))),
        (2, "c", {}, (None, "tank", ("lan",))),
        (5, "b", {"san": "none"}, (None, "zfs", ("vmbr0",))),
        (5, "b", {"lan": "none", "san": "none"}, (None, "zfs", ("vmbr0",))),
        (3, "d", {}, ("192.0.2.9", "lvm", ("vmbr5.40",))),
    ],
)
def test_moved_block_uses_the_address_storage_and_bridges_of_its_new_node(move, number, node, replacements, expected):
    block = move(number, node, replacements)[1][number - 1]

    assert (block.host, block.disk_storage, block.bridges) == expected

"""Blocks of `.env` that put several VMs on one Proxmox host, and how names select them."""

from __future__ import annotations

import pytest

from homelab.config.build import RawValues, build
from homelab.config.node_names import with_request
from homelab.context.lifecycle import locate_state_dir
from homelab.errors import ConfigError
from homelab.model.settings import Config, RequestByName, Via

FINGERPRINT = ":".join(["AB"] * 32)
ALONE = {"API_TOKEN": "root@pam!homelab=secret", "NODE_1": "pve", "NODE_HOST_1": "10.0.0.1", "STORAGE_1": "local"}
SHARED = {**ALONE, "NODE_2": "PVE", "VM_NAME_2": "second", "NODE_3": "other", "STORAGE_3": "local"}


@pytest.fixture(autouse=True)
def home(monkeypatch, tmp_path):
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))


def read(base: dict[str, str] = SHARED, /, **more: str) -> Config:
    return build(RawValues({**base, **more}), Via.AUTO)


def test_later_block_inherits_connection_storage_and_bridges_but_nothing_of_the_vm() -> None:
    of_the_node = {"SSH_PORT_1": "2222", "PROXMOX_FINGERPRINT_1": FINGERPRINT, "NODE_OFTEN_OFF_1": "1"}
    places = {"IMG_STORAGE_1": "fast", "ISO_STORAGE_1": "nas", "NETWORK_IFACES_1": "vmbr1"}
    config = read(**of_the_node, **places, VM_MEMORY_1="4G", K3S_ROLE_1="server", VMID_1="107")
    first, second, other = config.nodes
    inherited = ("name", "host", "ssh_port", "fingerprint", "is_often_off", "disk_storage", "image_storage", "bridges")

    assert [getattr(second, name) for name in inherited] == [getattr(first, name) for name in inherited]
    assert (second.memory_mib, second.role, second.vmid) == (None, other.role, None)
    assert config.hosts == (first, other)
    assert [node.label for node in config.nodes] == ["k3s-vm-pve", "second", "other"]


def test_own_storage_is_not_overridden_by_an_inherited_disk_storage() -> None:
    assert read(IMG_STORAGE_1="fast", STORAGE_2="slow").nodes[1].disk_storage == "slow"


def test_default_memory_share_is_divided_and_an_explicit_one_is_not() -> None:
    shares = [(node.memory_ratio, node.has_default_memory_share) for node in read(MEMORY_RATIO_1="0.6").nodes]

    assert shares == [(0.6, False), (0.25, True), (0.5, False)]


def test_node_that_is_repeated_without_a_vm_name_does_not_change_the_first_block() -> None:
    config = read(ALONE, NODE_2="pve")

    assert config.nodes == read(ALONE).nodes
    (problem,) = config.dropped[0].problems
    assert "set VM_NAME_2" in problem.cure
    assert "correct NODE_2" in problem.cure


@pytest.mark.parametrize(
    ("setting", "what"),
    [
        ({"NODE_HOST_2": "10.0.0.2"}, "NODE_HOST_2 conflicts with NODE_HOST_1"),
        ({"NODE_HOST_2": "10.0.0.1:8007"}, "NODE_HOST_2 conflicts with NODE_HOST_1"),
        ({"SSH_PORT_2": "2222"}, "SSH_PORT_2 conflicts with SSH_PORT_1"),
        ({"PROXMOX_FINGERPRINT_2": FINGERPRINT}, "PROXMOX_FINGERPRINT_2 conflicts with PROXMOX_FINGERPRINT_1"),
        ({"NODE_OFTEN_OFF_2": "1"}, "NODE_OFTEN_OFF_2 conflicts with NODE_OFTEN_OFF_1"),
        ({"VM_NAME_2": "other"}, "VM_NAME_2 gives a VM an ambiguous name"),
        ({"VM_NAME_2": "k3s-vm-pve"}, "duplicate VM name in VM_NAME_2"),
    ],
)
def test_block_that_contradicts_another_is_dropped(setting: dict[str, str], what: str) -> None:
    config = read(**setting)
    (dropped,) = config.dropped

    assert (dropped.number, [problem.what for problem in dropped.problems]) == (2, [what])
    assert dropped.label not in {node.label for node in config.nodes}


def test_connection_settings_may_be_repeated_as_in_a_merged_file() -> None:
    assert read(NODE_HOST_2="10.0.0.1:8006", SSH_PORT_2="22").dropped == ()


@pytest.mark.parametrize(("setting", "dropped"), [({"SSH_PORT_1": "x"}, [1, 2]), ({"CPU_RATIO_1": "x"}, [1])])
def test_invalid_key_drops_the_blocks_that_inherit_it(setting: dict[str, str], dropped: list[int]) -> None:
    assert [node.number for node in read(**setting).dropped] == dropped


def test_state_directory_does_not_depend_on_the_blocks_of_a_node() -> None:
    added = read(ALONE, NODE_2="PVE", VM_NAME_2="second")
    reordered = read(ALONE, VM_NAME_1="second", NODE_2="pve", VM_NAME_2="k3s-vm-pve")

    assert locate_state_dir(added) == locate_state_dir(reordered) == locate_state_dir(read(ALONE))


@pytest.mark.parametrize(("name", "selected"), [("pve", {1, 2}), ("10.0.0.1", {1, 2}), ("SECOND", {2}), ("other", {3})])
def test_node_name_selects_all_its_vms(name: str, selected: set[int]) -> None:
    assert with_request(read(), RequestByName(nodes=(name,))).request.only_numbers == selected


@pytest.mark.parametrize("field", ["replaced", "forced", "data_loss", "undone", "moved", "renewed"])
def test_node_name_is_ambiguous_where_one_vm_is_changed(field: str) -> None:
    with pytest.raises(ConfigError) as error:
        with_request(read(), RequestByName(nodes=("pve",), **{field: ("pve",)}))

    (problem,) = error.value.problems
    assert problem.why == "Proxmox host pve has several VMs: k3s-vm-pve, second"


def test_vm_that_is_named_like_its_node_can_be_changed_by_that_name() -> None:
    assert set(with_request(read(VM_NAME_1="pve"), RequestByName(replaced=("pve",))).request.vms) == {1}

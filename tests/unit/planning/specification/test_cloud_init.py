"""The configuration of a new VM, as Proxmox and cloud-init read it."""

from __future__ import annotations

from typing import Any
from urllib.parse import quote, unquote

import pytest

from homelab.errors import NodeFailed
from homelab.model import ImageOnNode, PreservedSettings, VmSpec, parse_property_string
from homelab.planning.specification.vm_spec import (
    build_rebuild_settings,
    build_vm_parameters,
    merge_ssh_keys,
    static_address,
)
from support.changes import replace
from unit.builders import GUEST, SPEC, vm

VOLUME = ImageOnNode("local:import/noble-0123456789ab.qcow2", needs_root=False)
PATH = ImageOnNode("/var/lib/vz/template/iso/noble-0123456789ab.img", needs_root=True)


def parameters(spec: VmSpec = SPEC, image: ImageOnNode = VOLUME, **guest: Any) -> dict[str, str]:
    return build_vm_parameters(spec, replace(GUEST, **guest), image)


def test_disk_is_imported_in_the_create_request() -> None:
    disk = parse_property_string(parameters()["scsi0"])

    assert disk == {
        "": "local-zfs:0",
        "import-from": "local:import/noble-0123456789ab.qcow2",
        "discard": "on",
        "iothread": "1",
    }


def test_a_vm_that_replaces_one_of_a_pool_is_created_in_that_pool() -> None:
    assert "pool" not in parameters()
    assert parameters(replace(SPEC, carried=PreservedSettings(107, pool="prod")))["pool"] == "prod"


def test_an_image_that_only_root_may_name_is_left_to_the_client() -> None:
    assert "import-from" not in parameters(image=PATH)["scsi0"]


def test_vm_boots_from_virtio_scsi_with_cloud_init_console_agent_and_onboot() -> None:
    given = parameters()

    assert given["scsihw"].startswith("virtio-scsi")
    assert given["boot"] == "order=scsi0"
    assert given["ide2"] == "local-zfs:cloudinit"
    assert (given["serial0"], given["agent"], given["onboot"]) == ("socket", "1,freeze-fs-on-backup=0", "1")


def test_vm_has_the_planned_size_and_name() -> None:
    given = parameters()

    assert (given["vmid"], given["name"]) == ("107", "k3s-vm-pve1")
    assert (given["cores"], given["memory"], given["cpu"]) == ("4", "8192", "host")


def test_nics_follow_the_order_of_the_bridges() -> None:
    given = parameters()

    assert (given["net0"], given["net1"]) == ("virtio,bridge=vmbr0", "virtio,bridge=vmbr1")
    assert "net2" not in given


def test_user_keys_and_address_reach_cloud_init_as_they_were_configured() -> None:
    given = parameters(public_keys="ssh-ed25519 AAAA+/= me@laptop\nssh-rsa BBBB you@desk\n\n")

    assert given["ciuser"] == "ubuntu"
    assert unquote(given["sshkeys"]) == "ssh-ed25519 AAAA+/= me@laptop\nssh-rsa BBBB you@desk\n"
    assert not set(given["sshkeys"]) & set(" +/=\n")
    assert given["ipconfig0"] == "ip=192.0.2.5/24,gw=192.0.2.1"


LAPTOP, SERVER = "ssh-ed25519 AAAAlap+/= me@laptop\n", "ssh-ed25519 AAAAsrv me@server\n"


@pytest.mark.parametrize(
    ("in_vm", "listed", "merged"),
    [
        pytest.param("", LAPTOP, LAPTOP, id="no key yet"),
        pytest.param(SERVER, LAPTOP, SERVER + LAPTOP, id="only the key of another computer"),
        pytest.param(SERVER, SERVER + LAPTOP, SERVER + LAPTOP, id="one of two listed keys"),
        pytest.param(SERVER + LAPTOP, LAPTOP, "", id="more than the listed key"),
        pytest.param(LAPTOP.replace("me@laptop", "renamed"), LAPTOP, "", id="same key with another comment"),
        pytest.param(SERVER, "", "", id="no listed key"),
        pytest.param(LAPTOP.replace("@", ": "), LAPTOP, LAPTOP.replace("@", " "), id="colon that hides every key"),
    ],
)
def test_existing_vm_gets_each_listed_key_that_it_lacks_and_loses_none(in_vm, listed, merged) -> None:
    config = vm({"sshkeys": quote(in_vm, safe="")}).config

    assert unquote(merge_ssh_keys(replace(GUEST, public_keys=listed), config)) == merged


def test_packages_are_upgraded_only_when_asked_for() -> None:
    assert parameters()["ciupgrade"] == "0"
    assert parameters(upgrades_packages=True)["ciupgrade"] == "1"


def test_a_name_server_is_given_only_when_configured() -> None:
    assert "nameserver" not in parameters()
    assert parameters(nameserver="192.0.2.53")["nameserver"] == "192.0.2.53"


def test_new_vm_is_tagged_as_managed_and_unfinished() -> None:
    assert parameters()["tags"] == "homelab;homelab-unfinished"


def test_neither_a_password_nor_user_data_of_our_own_is_among_the_parameters() -> None:
    assert not {"cipassword", "cicustom"} & set(parameters())


def test_a_replacement_keeps_macs_notes_startup_order_and_tags() -> None:
    carried = PreservedSettings(
        vmid=107,
        macs={"net0": "BC:24:11:00:01:07"},
        kept={"description": "my notes", "startup": "order=3"},
        tags=frozenset({"rack-2"}),
    )
    spec = replace(SPEC, carried=carried)

    given = parameters(spec)

    assert given["net0"] == "virtio=BC:24:11:00:01:07,bridge=vmbr0"
    assert given["net1"] == "virtio,bridge=vmbr1"
    assert (given["description"], given["startup"]) == ("my notes", "order=3")
    assert given["tags"] == "homelab;homelab-unfinished;rack-2"


def test_a_network_card_keeps_its_vlan_and_other_options_while_it_keeps_its_bridge() -> None:
    kept = {"net0": "e1000=BC:24:11:00:01:07,bridge=vmbr0,tag=30,link_down=1,rate=50", "net1": "virtio,bridge=x,tag=4"}
    carried = PreservedSettings(vmid=107, macs={"net0": "BC:24:11:00:01:07"}, kept=kept)

    given = parameters(replace(SPEC, carried=carried))

    assert given["net0"] == "virtio=BC:24:11:00:01:07,bridge=vmbr0,tag=30,rate=50"
    assert given["net1"] == "virtio,bridge=vmbr1"
    in_vlans = parameters(replace(SPEC, carried=carried, bridges=("vmbr0,tag=40", "vmbr0,tag=4")))
    assert in_vlans["net0"] == "virtio=BC:24:11:00:01:07,bridge=vmbr0,tag=40,rate=50"
    assert in_vlans["net1"] == "virtio,bridge=vmbr0,tag=4"


@pytest.mark.parametrize(
    ("ip_config", "address"),
    [
        ("ip=192.0.2.5/24,gw=192.0.2.1", "192.0.2.5"),
        ("gw=192.0.2.1,ip=192.0.2.5/24", "192.0.2.5"),
        ("ip=dhcp", None),
        ("ip=dhcp,ip6=2001:db8::5/64", None),
    ],
)
def test_the_address_of_a_vm_is_known_beforehand_only_when_it_is_static(ip_config: str, address: str | None) -> None:
    assert static_address(ip_config) == address


@pytest.mark.parametrize(
    ("bridges", "kept"), [(("vmbr0", "vmbr1"), "ip=10.9.9.9/24"), (("vmbr0", "vmbr2"), None), (("vmbr0",), None)]
)
def test_address_of_a_further_network_card_stays_where_the_card_keeps_its_bridge(
    bridges: tuple[str, ...], kept: str | None
) -> None:
    before = PreservedSettings(
        107, kept={"net1": "virtio=BC:24:11:00:00:01,bridge=vmbr1", "ipconfig1": "ip=10.9.9.9/24"}
    )

    made = parameters(replace(SPEC, bridges=bridges, carried=before))

    assert made.get("ipconfig1") == kept
    assert made["ipconfig0"] == SPEC.ip_config


@pytest.mark.parametrize(("ide2", "slot"), [("", "ide2"), ("none,media=cdrom", "ide0")])
def test_rebuild_adds_a_missing_cloud_init_drive_in_a_free_slot(ide2: str, slot: str) -> None:
    settings = build_rebuild_settings(SPEC, GUEST, vm({"ide2": ide2}).config)

    assert {key: value for key, value in settings.items() if key.startswith("ide")} == {slot: "local-zfs:cloudinit"}


def test_rebuild_is_refused_if_no_slot_is_free_for_the_missing_cloud_init_drive() -> None:
    config = vm({f"ide{number}": "none,media=cdrom" for number in range(4)}).config

    with pytest.raises(NodeFailed, match="no cloud-init drive"):
        build_rebuild_settings(SPEC, GUEST, config)

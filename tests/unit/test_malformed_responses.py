"""Malformed responses and command output are reported, and no write is based on them."""

from __future__ import annotations

import json
from collections.abc import Callable
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from homelab.clients.proxmox import parsers
from homelab.clients.proxmox.ssh_transport import SshTransport
from homelab.clients.proxmox.transport import StorageLocation, Upload
from homelab.clients.ssh.host_keys import HostKey
from homelab.clients.ssh.shell import CommandResult
from homelab.errors import Misunderstood
from homelab.k3s_manager.cluster import server
from homelab.k3s_manager.cluster.k3s_config import merge_settings
from homelab.model.sizes import parse_size
from homelab.runtime import safe_json
from support.fake_shell import FakeShell, done

pytestmark = pytest.mark.slow

WHERE = "ubuntu@192.0.2.9"
HALF_A_PAIR = r'{"name": "\ud800"}'

# --- JSON ------------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    "text",
    [
        "",
        "<!DOCTYPE html>",
        "[" * 100_000,
        '{"a":' * 100_000,
        "[NaN]",
        "[-Infinity]",
        "[1e999]",
        HALF_A_PAIR,
        HALF_A_PAIR.encode(),
        b'{"name": "\xff"}',
        b'{"name": "\xed\xa0\x80"}',
        b"\xff\xfe[\x00]\x00",
        "9" * 5000,
    ],
    ids=lambda text: repr(text[:12]),
)
def test_invalid_json_is_a_value_error(text: str | bytes) -> None:
    with pytest.raises(ValueError):
        safe_json.read(text)


def test_json_is_read_whatever_is_escaped_in_it() -> None:
    written = json.dumps({"name": "Gr\u00fc\u00dfe \U0001f600", "share": 0.5, "size": 2**70})
    assert safe_json.read(written) == safe_json.read(written.encode()) == json.loads(written)


@settings(derandomize=True, max_examples=200, deadline=None, database=None)
@given(st.one_of(st.binary(max_size=60), st.text(st.characters(exclude_categories=[]), max_size=60)))
def test_any_text_parses_to_serializable_json_or_raises_value_error(text: str | bytes) -> None:
    try:
        document = safe_json.read(text)
    except ValueError:
        return
    json.dumps(document, ensure_ascii=False, allow_nan=False).encode()


# --- fields ----------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    "row",
    [
        {"vmid": 99},
        {"vmid": -1},
        {"vmid": True},
        {"vmid": 10**9},
        {"vmid": 1e300},
        {"vmid": "1e3"},
        {"vmid": "9" * 5000},
        {"vmid": [100]},
        {},
        {"vmid": 100, "type": "-"},
        {"vmid": 100, "type": {}},
        {"vmid": 100, "node": ["pve1"]},
        {"vmid": 100, "name": {"a": 1}},
    ],
    ids=str,
)
def test_row_with_an_invalid_field_is_rejected_not_left_out(row: dict[str, Any]) -> None:
    with pytest.raises(Misunderstood) as said:
        parsers.parse_cluster_vms([{"type": "qemu", "node": "pve1", "name": "a", **row}])
    assert len(said.value.why) < 200


def test_invalid_vm_name_counts_as_unknown() -> None:
    names = ["", "-", "a b", "x" * 300, "k3s\ufffd", "k3s-vm-pve1", "a", "A.b"]
    data = [{"type": "qemu", "vmid": 100, "node": "pve1", "name": name} for name in names]
    assert [row.name for row in parsers.parse_cluster_vms(data)] == ["", "", "", "", "", "k3s-vm-pve1", "a", "A.b"]


@pytest.mark.parametrize("value", ["-", 2, "yes", [1], -1])
def test_flag_that_is_neither_yes_nor_no_is_rejected(value: object) -> None:
    node = {"type": "node", "name": "pve1", "online": value}
    with pytest.raises(Misunderstood, match="online"):
        parsers.parse_cluster_status([node])


@pytest.mark.parametrize("value", ["-", "pve1", "192.0.2.1/24", "192.0.2.1\n", "\0", "x" * 100_000, 1, ["192.0.2.1"]])
def test_invalid_address_is_rejected(value: object) -> None:
    with pytest.raises(Misunderstood, match="the field 'ip'"):
        parsers.parse_cluster_status([{"type": "node", "name": "pve1", "ip": value}])
    with pytest.raises(Misunderstood, match="the field 'ip-address'"):
        parsers.parse_agent_interfaces({"result": [{"name": "eth0", "ip-addresses": [{"ip-address": value}]}]})


@pytest.mark.parametrize("value", ["", "192.0.2.1", "fd00::1", "fe80::1%eth0"])
def test_valid_address_is_returned_unchanged(value: str) -> None:
    (member,) = parsers.parse_cluster_status([{"type": "node", "name": "pve1", "ip": value}]).members
    assert member.address == value


@pytest.mark.parametrize("ctime", ["\u00b2", "9" * 5000, "-1", "", "x"])
def test_vm_whose_creation_has_an_invalid_time_counts_as_without_one(ctime: str) -> None:
    assert parsers.parse_vm_config({"meta": f"creation-qemu=9.0,ctime={ctime}"}).created_at == 0


@pytest.mark.parametrize("size", ["", "G", "-1G", "1e9", "9" * 5000, "\u0663G", "1.G", "x" * 100_000])
def test_invalid_disk_size_is_rejected(size: str) -> None:
    with pytest.raises(Misunderstood, match="a disk size") as said:
        parse_size(size)
    assert len(said.value.why) < 200


FIELDS = (
    *("vmid", "name", "node", "status", "qmpstatus", "type", "ip", "online", "local", "quorate", "uptime", "lock"),
    *("tags", "digest", "scsi0", "smbios1", "net0", "storage", "content", "active", "enabled", "avail", "total"),
    *("shared", "volid", "size", "iface", "upid", "starttime", "endtime", "cpuinfo", "cpus", "memory", "free", "used"),
    *("pveversion", "result", "hardware-address", "ip-addresses", "ip-address", "items", "metadata", "labels"),
    *("nodeInfo", "systemUUID", "kubeletVersion", "bootID", "conditions", "addresses", "address", "members", "id"),
    *("user", "ha", "managed", "mem"),
)
PARSERS: dict[str, Callable[[Any], object]] = {
    "cluster status": parsers.parse_cluster_status,
    "VMs of the cluster": parsers.parse_cluster_vms,
    "VMs of a node": lambda data: parsers.parse_node_vms(data, "pve1"),
    "host": parsers.parse_host_status,
    "VM status": parsers.parse_vm_status,
    "VM config": parsers.parse_vm_config,
    "storages": lambda data: parsers.parse_storages(data, "pve1"),
    "volumes": lambda data: parsers.parse_volumes(data, "local"),
    "bridges": lambda data: parsers.parse_bridges(data, "pve1"),
    "tasks": lambda data: parsers.parse_tasks(data, "pve1"),
    "interfaces in the guest": parsers.parse_agent_interfaces,
    "file systems in the guest": parsers.parse_agent_file_systems,
    "Nodes": lambda data: server.parse_nodes(json.dumps(data), WHERE),
    "etcd members": lambda data: server.parse_members(json.dumps(data), WHERE),
}
leaves = st.one_of(
    *(st.none(), st.booleans(), st.integers(), st.floats(allow_nan=False, allow_infinity=False), st.text(max_size=8)),
    st.sampled_from(("1e9", "qemu", "node", "100", 2**70)),
)
rows = st.dictionaries(st.sampled_from(FIELDS), leaves, max_size=6)
documents = st.recursive(
    st.one_of(leaves, rows),
    lambda inner: st.one_of(st.lists(inner, max_size=3), st.dictionaries(st.sampled_from(FIELDS), inner, max_size=5)),
    max_leaves=12,
)
shaped = st.one_of(rows, st.lists(rows, max_size=3), st.fixed_dictionaries({"items": st.lists(documents, max_size=2)}))


@settings(derandomize=True, max_examples=400, deadline=None, database=None)
@given(st.sampled_from(sorted(PARSERS)), st.one_of(shaped, documents))
def test_parser_accepts_a_response_or_explains_what_is_wrong(parser: str, document: Any) -> None:
    try:
        PARSERS[parser](document)
    except Misunderstood as said:
        assert said.what
        assert said.cure


# --- k3s -------------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    "item",
    [
        {"metadata": {"name": ["a"]}},
        {"metadata": {"labels": "node-role.kubernetes.io/control-plane"}},
        {"status": {"nodeInfo": {"systemUUID": 7, "kubeletVersion": "v1"}}},
        {"status": {"nodeInfo": []}},
        {"status": []},
    ],
    ids=str,
)
def test_node_object_with_an_invalid_field_is_rejected(item: dict[str, Any]) -> None:
    sound: dict[str, Any] = {
        "metadata": {"name": "a"},
        "status": {"nodeInfo": {"systemUUID": "U", "kubeletVersion": "v1"}},
    }
    (node,) = server.parse_nodes(json.dumps({"items": [sound]}), WHERE)
    assert (node.name, node.system_uuid, node.boot_id) == ("a", "u", "")

    merged = {key: {**sound[key], **item.get(key, {})} if item.get(key) != [] else [] for key in sound}
    with pytest.raises(Misunderstood, match="cannot parse the list of k3s nodes"):
        server.parse_nodes(json.dumps({"items": [merged]}), WHERE)


@pytest.mark.parametrize("text", ["[" * 1200, "disable: 2024-99-99", "a: !!int x", "\x00", "[1]", "a: b: c"])
def test_malformed_server_config_is_rejected(text: str) -> None:
    with pytest.raises(Misunderstood, match=r"cannot parse .*config") as said:
        merge_settings({"config": text}, "")
    assert said.value.cure


# --- outputs of commands ---------------------------------------------------------------------------------------------


def node(printed: dict[str, str]) -> tuple[SshTransport, FakeShell]:
    """A node whose commands print this, by their first word."""

    def respond(line: str, _: bytes) -> CommandResult:
        return done(printed.get(line.split()[0], ""))

    shell = FakeShell(respond)
    return SshTransport("pve1", shell, "root"), shell


SHA256_OF_X = "2d711642b726b04401627ca9fbac32f5c8530fb1903cc4db02258717921a4881"


@pytest.mark.parametrize("odd", ["", "x", "-", "12 bytes", "<html>", "\ufffd"])
@pytest.mark.parametrize("command", ["mktemp", "sha256sum"])
def test_file_whose_check_prints_nonsense_is_removed_and_not_put_in_place(tmp_path, command: str, odd: str) -> None:
    part = "/var/lib/vz/template/iso/.x.0123abcd.part"
    path = "/var/lib/vz/template/iso/x\n"
    ssh, shell = node({"pvesm": path, "mktemp": f"{part}\n", "sha256sum": f"{SHA256_OF_X}  {part}\n", command: odd})

    source = tmp_path / "x"
    source.write_bytes(b"x")
    with pytest.raises(Misunderstood):
        ssh.put_file(Upload(source, "pve1", StorageLocation("local", "iso", "x"), SHA256_OF_X))

    assert shell.commands[-1] == (
        f"rm -f {part}" if command == "sha256sum" else "mktemp " + part.replace("0123abcd", "X" * 8)
    )
    assert not any(line.startswith("mv") for line in shell.commands)


@pytest.mark.parametrize("odd", ["", "var/lib", "/a\n/b", "/\x00", "/\ufffd", "rbd:pool/x"])
def test_volume_with_an_invalid_path_is_not_written(odd: str) -> None:
    ssh, _ = node({"pvesm": odd})
    with pytest.raises(Misunderstood, match=r"pvesm path local:snippets/v\.yaml"):
        ssh.path_of("local:snippets/v.yaml")


def test_output_of_pvesh_that_is_not_utf_8_is_rejected() -> None:
    ssh = SshTransport("pve1", FakeShell(lambda *_: CommandResult(0, '{"a": "\ufffd"}', "", b'{"a": "\xff"}')), "root")
    with pytest.raises(Misunderstood):
        ssh.call("GET", "/nodes/pve1/qemu")


@pytest.mark.parametrize("line", ["", "a", "a b", "ssh-rsa AAAAC3NzaC1lZDI1NTE5AAAAIA==", "ssh-ed25519 <html>", "ü ü"])
def test_line_that_is_not_a_public_key_is_a_value_error(line: str) -> None:
    with pytest.raises(ValueError):
        HostKey.parse(line)

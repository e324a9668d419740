"""The roles that a restore chooses, the volumes that it lists as lost, and the warnings that `backup` gives early."""

from dataclasses import replace
from types import SimpleNamespace

import pytest

from homelab.config.build import RawValues, build
from homelab.k3s_manager.backup.manifest import Backup, Manifest, SavedNode, SavedVm, VolumeRecord
from homelab.k3s_manager.backup.node_files import NodeFiles
from homelab.k3s_manager.backup.restorability import find_warnings
from homelab.model.settings import Role, Secret, Via
from homelab.operations.restore.messages import LONGHORN, describe_driver_volumes
from homelab.operations.restore.roles import choose_roles
from homelab.operations.restore.setup_scripts import with_backup_copies

MANIFEST = Manifest(0, "vm1", "v1.33.5+k3s1", "3.5.21", (), "", (), ())


def member(name, *, is_server=True, ip_config="ip=dhcp"):
    return SavedNode(name, is_server, ("192.0.2.5",), "", SavedVm(1, "pve1", 100, {"ipconfig0": ip_config}))


def target(number, word):
    """Build a VM from `s` (was a server), `a` (agent) or `n` (not in the backup), and any modifiers."""
    name = f"vm{number}"
    role = {"s": Role.SERVER, "a": Role.AGENT}[word[0]] if "fixed" in word else Role.AUTO
    return SimpleNamespace(
        name=name,
        saved_node=None if word[0] == "n" else member(name, is_server=word[0] == "s"),
        is_new="kept" not in word,
        config=SimpleNamespace(role=role, pve_host="host0" if "shared" in word else f"host{number}"),
        facts=SimpleNamespace(vm=None),
    )


@pytest.mark.parametrize(
    ("vms", "lost_servers", "roles"),
    [
        ("s s s a", 0, "sssa"),
        ("s s a", 1, "sss"),
        ("s a a a", 2, "sssa"),
        ("s s s s a", 1, "sssss"),
        ("s a a", 0, "saa"),
        ("s n n", 0, "sss"),
        ("s a", 2, "sa"),
        ("s s", 1, "sa"),
        ("s s a-kept", 1, "saa"),
        ("s s a-fixed", 1, "saa"),
        ("s s a-shared", 1, "saa"),
        ("s s-kept a-kept", 1, "ssa"),
        ("s s-fixed", 0, "ss"),
        ("s s-shared s-shared", 0, "sss"),
    ],
)
def test_roles_of_new_vms_give_etcd_an_odd_number_of_members(vms, lost_servers, roles):
    targets = [target(number, word) for number, word in enumerate(vms.split())]
    members = (*(one.saved_node for one in targets if one.saved_node), *[member("lost")] * lost_servers)

    chosen = choose_roles(MANIFEST._replace(members=members), targets, targets[0])

    assert "".join(role.value[0] for role in chosen.values()) == roles


@pytest.mark.parametrize(
    ("kind", "driver", "node", "new_vms", "said"),
    [
        ("csi", LONGHORN, "", ["vm1", "vm2"], "whatever Longhorn stored on vm1, vm2 is lost"),
        ("csi", LONGHORN, "", ["vm2"], "whatever Longhorn stored on vm2 is lost, unless another node has a replica"),
        ("csi", "", "", ["vm1", "vm2"], "whatever their storage driver stored on vm1, vm2 is lost"),
        ("csi", LONGHORN, "", [], None),
        ("csi", "zfs.csi.openebs.io", "vm1", ["vm2"], None),
        ("csi", "nfs.csi.k8s.io", "", ["vm1"], None),
        ("nfs", "", "", ["vm1"], None),
    ],
)
def test_volumes_of_a_storage_driver_are_listed_if_their_data_may_have_been_in_a_lost_vm(
    kind, driver, node, new_vms, said
):
    volume = VolumeRecord("pvc-1", "default/photos", kind, node, "", "1Gi", driver=driver)
    manifest = MANIFEST._replace(members=(member("vm1"), member("vm2")), volumes=(volume,))

    assert [problem.why for problem in describe_driver_volumes(manifest, new_vms)] == ([said] if said else [])


@pytest.mark.parametrize(
    ("settings", "flags", "said"),
    [
        ({}, "", None),
        ({"CLOUD_IP_CONFIG_1": "ip=192.0.2.5/24,gw=192.0.2.1"}, "", None),
        ({"CLOUD_IP_CONFIG_1": "ip=192.0.2.6/24,gw=192.0.2.1"}, "", "would not get its address 192.0.2.5"),
        ({"VM_NAME_1": "other"}, "", "none of the k3s servers"),
        ({"K3S_ROLE_1": "agent"}, "", "none of the k3s servers"),
        ({}, "--docker", "needs Docker"),
        ({}, "--vpn-auth-file /etc/vpn", "needs Tailscale"),
        ({"VM_SETUP_SCRIPT": __file__}, "--vpn-auth-file /etc/vpn", None),
    ],
)
def test_backup_warns_if_it_could_not_be_restored_with_the_current_settings(settings, flags, said):
    config = build(RawValues({"NODE_1": "pve1", "STORAGE_1": "local", "VM_NAME_1": "vm1", **settings}), Via.SSH)
    server = NodeFiles("vm1", Secret(f"ExecStart=k3s server {flags}"), ())
    backup = Backup(MANIFEST._replace(members=(member("vm1"),)), Secret(""), (server,), {})

    assert [said in warning for warning in find_warnings(backup, config.nodes)] == ([True] if said else [])


def test_missing_setup_script_is_copied_from_an_unpacked_backup(tmp_path, monkeypatch):
    monkeypatch.setenv("HOME", str(tmp_path / "home"))  # a path inside it would be written with ~
    values = {"NODE_1": "pve1", "STORAGE_1": "local", "VM_SETUP_SCRIPT": str(tmp_path / "new" / "setup.sh")}
    config = replace(build(RawValues(values), Via.SSH), texts=values)
    backup = Backup(MANIFEST, Secret(""), (), values, {"VM_SETUP_SCRIPT": b"true"})

    _, (warning,) = with_backup_copies(config, backup, tmp_path)

    assert warning.cure.endswith(f"cp {tmp_path}/setup-scripts/VM_SETUP_SCRIPT {tmp_path}/new/setup.sh")


def test_cluster_without_etcd_gets_no_further_server():
    targets = [target(number, word) for number, word in enumerate("snn")]
    manifest = SimpleNamespace(has_etcd=False, members=(targets[0].saved_node,))

    assert list(choose_roles(manifest, targets, targets[0]).values()) == [Role.SERVER, Role.AGENT, Role.AGENT]


def test_role_in_env_wins_over_the_one_in_the_backup():
    targets = [target(0, "s"), target(1, "s"), target(2, "a")]
    targets[2].config.role = Role.SERVER

    assert set(choose_roles(MANIFEST, targets, targets[0]).values()) == {Role.SERVER}

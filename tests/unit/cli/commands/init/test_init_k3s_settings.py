"""The k3s flags that `init` recovers from a VM."""

from unittest.mock import Mock

import pytest

from homelab.cli.commands.init.env_text import EnvSetting, render_env
from homelab.cli.commands.init.k3s_settings import SettingsRecovery, to_env_value
from homelab.config.k3s_args import server_args
from homelab.config.writer import read_existing_settings
from homelab.k3s_manager.flags import args_file
from homelab.model import TAG_SERVER, VmConfig, VmRow
from homelab.model.settings import Role
from homelab.state import vm_notes


@pytest.mark.parametrize(
    "text",
    [
        "--disable traefik --secrets-encryption --disable servicelb --embedded-registry=false",
        "--cluster-cidr 10.52.0.0/16,fd00::/56 --write-kubeconfig-mode 0644 --node-label a=b",
        "--etcd-snapshot-schedule-cron '0 */6 * * *' --kubelet-arg '--eviction-hard=memory.available<5%'",
        """--etcd-s3-secret-key "it's #1 $a \\b" --default-local-storage-path /mnt/größe""",
    ],
)
def test_recovered_flags_give_the_same_drop_in_again(text, tmp_path):
    drop_in = args_file.render(server_args(text))
    value = to_env_value(drop_in.encode().decode("latin-1"), Role.SERVER)
    file = tmp_path / ".env"
    file.write_text(render_env([[EnvSetting("K3S_SERVER_ARGS", value)]], "2026-01-01"))

    assert args_file.render(server_args(read_existing_settings(file).values["K3S_SERVER_ARGS"])) == drop_in


@pytest.mark.parametrize("drop_in", ["[", "token: mine", 'tls-san: "a\\u001b"', "etcd-s3-secret-key: a${HOME}"])
def test_edited_drop_in_that_env_cannot_express_is_not_recovered(drop_in):
    assert to_env_value(drop_in, Role.SERVER) is None


def recover(servers, vm_names=(), addresses=()):
    """Return the recovered values and the messages. Server n has a cluster and flags, and is vm<n> at 192.0.2.<n>."""

    def read_config(_node, vmid):
        config = VmConfig({"tags": TAG_SERVER, "ipconfig0": f"ip=192.0.2.{vmid}/24"})
        record = vm_notes.read(config)._replace(cluster_ca_hash=servers[vmid][0] * 64)
        return VmConfig({**config.values, **vm_notes.changed_settings(record)})

    pve = Mock(vm_config=read_config)
    pve.cluster_vms.return_value = [VmRow(vmid, "pve1", f"vm{vmid}") for vmid in range(len(servers))]
    pve.agent_file_read_if_exists = lambda _node, vmid, _path: args_file.render(server_args(servers[vmid][1]))
    said = []
    settings = SettingsRecovery(pve, Mock(say=said.append)).recover(vm_names, addresses)
    return [setting.value for setting in settings], said


TWO_CLUSTERS = [("a", "--disable traefik"), ("b", "--disable servicelb")]


def test_nothing_is_recovered_from_vms_of_several_clusters():
    values, (said,) = recover(TWO_CLUSTERS, vm_names={"vm0", "vm1"})

    assert values == []
    assert "several k3s clusters" in said


def test_cluster_is_found_by_the_address_of_a_server_if_no_vm_has_a_known_name():
    assert recover(TWO_CLUSTERS, addresses=["192.0.2.1"]) == (["--disable=servicelb"], [])


def test_most_common_flags_are_recovered_if_the_servers_differ():
    servers = [("a", "--disable servicelb"), ("a", "--disable traefik"), ("a", "--disable traefik")]

    assert recover(servers, vm_names={"vm0"}) == (
        ["--disable=traefik"],
        ["The VMs differ in K3S_SERVER_ARGS, so the file gets the value of vm1."],
    )

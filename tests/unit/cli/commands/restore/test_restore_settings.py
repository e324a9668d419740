"""The `.env` that `restore` writes from a backup, and the cases in which it refuses to."""

from argparse import Namespace
from contextlib import nullcontext
from unittest.mock import Mock

import pytest

from homelab import config
from homelab.cli.commands.init.connection import FirstNode
from homelab.cli.commands.restore import places, write_env
from homelab.cli.common import App
from homelab.errors import CannotBegin
from homelab.k3s_manager.backup.manifest import Backup, Manifest
from homelab.model import ClusterStatus, ProxmoxHost
from homelab.model.settings import Secret, Via
from homelab.report import Report
from support.clock import SteppingClock
from unit.cli.commands.init.homes import Host, Proxmox
from unit.cli.commands.local_machine import ENV, env_file

__all__ = ["env_file"]

SAVED = {"NODE_1": "pve1", "STORAGE_1": "local-lvm"}
PVE1 = ProxmoxHost("pve1", "192.168.4.11", is_online=True, is_local=True)
TOKEN = "root@pam!mine=89ab-cdef"


def backup(**saved):
    return Backup(Manifest(0, "vm", "v1.33.5+k3s1", "3.5.21", (), "", (), ()), Secret(""), (), SAVED | saved)


def app(env_file):
    return App(Report(), SteppingClock(), env_file, Via.AUTO)


@pytest.fixture(autouse=True)
def connector(monkeypatch):
    """Stands for a reinstalled Proxmox host that accepts any API token."""
    connector = Mock(**{"first_node.return_value": FirstNode("pve1", PVE1.address, (PVE1,), Proxmox([Host()]), None)})
    monkeypatch.setattr(write_env, "FirstNodeConnector", lambda *_, **__: connector)
    return connector


def write_settings(env_file, **saved):
    args = Namespace(env=env_file, address=PVE1.address, place=[], yes=True, dry_run=False)
    return write_env.load_or_write_settings(backup(**saved), args, app(env_file))


def test_env_is_not_replaced_if_proxmox_rejects_the_token_from_the_environment(env_file, connector, monkeypatch):
    monkeypatch.setenv("API_TOKEN", TOKEN)
    connector.accepts.return_value = False

    with pytest.raises(CannotBegin, match="rejected the API token from your environment") as refused:
        write_settings(env_file)

    assert refused.value.cure.startswith("Unset API_TOKEN.")
    assert env_file.read_text() == ENV


def test_invalid_env_is_backed_up_and_replaced_by_that_of_the_backup(env_file, monkeypatch):
    monkeypatch.setenv("API_TOKEN", TOKEN)
    env_file.write_text("PROXMOX_PORT=none\n")

    settings = write_settings(env_file)

    assert [(node.name, node.host) for node in settings.nodes] == [("pve1", PVE1.address)]
    assert [path.read_text() for path in env_file.parent.rglob(".env.*")] == ["PROXMOX_PORT=none\n"]


@pytest.mark.parametrize("path", ["~/gone/k3s.yaml", "~someone/k3s.yaml"])
def test_path_whose_directory_this_machine_lacks_is_omitted(env_file, monkeypatch, capsys, path):
    monkeypatch.setenv("API_TOKEN", TOKEN)
    env_file.unlink()

    write_settings(env_file, KUBECONFIG=path)

    assert "KUBECONFIG" not in env_file.read_text()
    assert f"Omitted KUBECONFIG: the directory for {path} does not exist" in capsys.readouterr().err


@pytest.mark.parametrize("cluster", [None, ClusterStatus((PVE1,), is_quorate=True)], ids=["silent", "unusable"])
def test_place_needs_an_address_if_no_host_can_be_used(env_file, monkeypatch, cluster):
    unconnected = Mock(cluster=cluster, pve=Mock(links={}))
    connect_extra_hosts = Mock(return_value=unconnected)
    monkeypatch.setattr(places, "opened", lambda *_, **__: nullcontext(unconnected))
    monkeypatch.setattr(places, "connect_extra_hosts", connect_extra_hosts)

    with pytest.raises(CannotBegin, match="--place needs an ADDRESS"):
        places.apply_places(app(env_file), config.load(env_file, Via.AUTO), backup(), {"pve1": "pve2"}, "")

    assert [call.args[1] for call in connect_extra_hosts.call_args_list] == ([{"pve1"}] if cluster else [])

"""The decisions of scripts/acceptance, and how it runs homelab."""

import json
import os
import subprocess
import sys
from ipaddress import IPv4Address, IPv4Interface
from pathlib import Path
from unittest.mock import Mock

import pytest

from acceptance_run import addresses, command, driver, releases, settings
from acceptance_run.releases import Releases
from acceptance_run.workload import Workload
from acceptance_run.workspace import enter_workspace
from homelab import config
from homelab.clients.http import DownloadFailed
from homelab.errors import CannotBegin, HomelabError, Locked
from homelab.model import BridgeState
from homelab.model.settings import NO_NOTIFICATIONS, Via
from support.clock import SteppingClock
from support.output import Text

SCRIPT = Path(__file__).parents[3] / "scripts" / "acceptance"
SECRET = "0c5e7f4a-1b2c-4d3e-8f90-a1b2c3d4e5f6"
SETTINGS = f"""\
API_TOKEN=root@pam!lab={SECRET}
NODE_1=pve1
NODE_ENABLED_1=0
STORAGE_1=local-lvm
CLOUD_IP_CONFIG_1=ip=192.0.2.254/24,gw=192.0.2.1
NODE_2=pve2
NODE_HOST_2=192.0.2.12:8443
STORAGE_2=tank
NETWORK_IFACES_2=vmbr0.40,vmbr1
CLOUD_IP_CONFIG_2=ip=192.0.2.252/24,gw=192.0.2.1
VMID_2=300
VM_OPTIONS_2="--usb0 host=10c4:ea60"
CLOUD_IP_CONFIG_7=ip=192.0.2.251/24,gw=192.0.2.1
CLOUD_NAMESERVER=192.0.2.2
K3S_VIP=192.0.2.253
K3S_EXISTING_NODE_IP=192.0.2.250
K3S_SERVER_ARGS="--disable traefik"
K3S_VERSION=v1.33.5+k3s1
K3S_ARTIFACT_URL=https://mirror.invalid/k3s
NOTIFY_URL=https://notify.invalid/topic
PING_URL=https://ping.invalid/check
BACKUP_DIR=/mnt/backups
"""
GATEWAY = IPv4Interface("192.0.2.1/24")


@pytest.fixture
def env_file(tmp_path, monkeypatch):
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.delenv("XDG_STATE_HOME", raising=False)
    path = tmp_path / ".env"
    path.touch(mode=0o600)
    path.write_text(SETTINGS)
    return path


@pytest.fixture
def user(env_file):
    return settings.read(env_file, Via.AUTO, None, {})


# --- settings ---


def test_cluster_gets_only_the_host_the_access_the_storage_and_the_network(env_file, monkeypatch):
    variables = {"STORAGE_2": "other", "K3S_VIP": "192.0.2.9", "PING_URL": "https://a.invalid/b", "KUBECONFIG": "/mine"}
    for name, value in variables.items():
        monkeypatch.setenv(name, value)
    user = settings.read(env_file, Via.AUTO, None, os.environ)

    with enter_workspace(0) as workspace:
        workspace.prepare(user)
        workspace.write_settings(settings.derive(user, Via.AUTO, settings.name_vms()))
        own = config.load(workspace.env_file, workspace.via)

    assert {(vm.name, vm.host, vm.api_port, vm.disk_storage, vm.bridges, vm.options) for vm in own.nodes} == {
        ("pve2", "192.0.2.12", 8443, "tank", ("vmbr0.40",), ())
    }
    assert [vm.role.value for vm in own.nodes] == ["server", "agent"]
    assert (own.api.token, own.guest.nameserver) == (user.config.api.token, "192.0.2.2")
    assert (own.image.url, own.k3s.artifact_url) == (user.config.image.url, "https://mirror.invalid/k3s")
    assert "cloudimg" not in own.image.name
    assert (own.k3s.existing_servers, own.k3s.virtual_ip, own.k3s.version, own.k3s.server_args) == (
        (),
        None,
        None,
        None,
    )
    assert (own.messages, own.backup.folder) == (NO_NOTIFICATIONS, None)
    assert {path.parent for path in (*own.k3s.kubeconfigs, own.ssh.known_hosts)} == {workspace.path}
    assert (own.warnings, own.notices, own.dropped) == ((), (), ())
    assert os.environ["KUBECONFIG"] == "/mine"
    assert not workspace.path.parent.exists()


@pytest.mark.parametrize(
    ("old", "new", "arguments", "expected"),
    [
        ("", "", [], "there is no terminal to ask for confirmation"),
        ("", "", ["--host", "pve9"], "Name one of these with --host: pve1, pve2"),
        ("", "", ["--env", "missing.env"], "missing.env cannot be read"),
        ("API_TOKEN", "# API_TOKEN", [], "the environment variable API_TOKEN is ignored"),
        ("STORAGE_2=tank", "", [], "STORAGE_2 is not set"),
        ("NODE_2=", "node_2=", [], "the correct spelling is NODE_2="),
        ("VMID_2=300", "NODE_ENABLED_2=0", [], "every block has NODE_ENABLED_n=0"),
        ("VIP=192.0.2.253", "VIP=${UNDEFINED}", [], "the variable UNDEFINED is not defined"),
    ],
)
def test_bad_settings_are_refused_before_anything_happens(env_file, monkeypatch, capsys, old, new, arguments, expected):
    env_file.write_text(SETTINGS.replace(old, new))
    monkeypatch.setenv("API_TOKEN", f"root@pam!lab={SECRET}")

    exit_code = command.main(["--env", str(env_file), *arguments])

    said = capsys.readouterr()
    assert (exit_code, said.out) == (2, "")
    assert expected in Text(said.err)
    assert SECRET not in said.err
    assert list(env_file.parent.iterdir()) == [env_file]


@pytest.mark.parametrize(
    "arguments",
    [
        ["--addresses", "192.0.2.5"],
        ["--addresses", "192.0.2.5,192.0.2.5"],
        ["--addresses", "192.0.2.5,nas"],
        ["--gateway", "192.0.2.1"],
    ],
)
def test_bad_option_is_refused_with_an_example(arguments, capsys):
    with pytest.raises(SystemExit, match="2"):
        command.main(["--env", "unread.env", *arguments])

    assert "such as 192.168.4." in capsys.readouterr().err


def test_help_works_from_any_directory(tmp_path):
    done = subprocess.run([sys.executable, SCRIPT, "--help"], cwd=tmp_path, capture_output=True, text=True, check=True)

    assert done.stdout.startswith("usage: scripts/acceptance")


@pytest.mark.usefixtures("env_file")
def test_second_test_cannot_enter_the_workspace_of_a_running_one():
    with enter_workspace(0), pytest.MonkeyPatch.context() as patch:
        patch.delenv("XDG_STATE_HOME")
        with pytest.raises(Locked), enter_workspace(0):
            pass


def test_homelab_does_not_see_the_users_crontab(user):
    with enter_workspace(0) as workspace:
        workspace.prepare(user)
        done = subprocess.run(["crontab", "-l"], capture_output=True, text=True, check=False)

    assert (done.stdout, done.stderr) == ("", "no crontab for this test\n")


# --- addresses ---


def find_holder(address):
    return "VM nas" if address == "192.0.2.249" else ""


def test_proposed_addresses_are_neither_in_the_file_nor_in_use(user):
    proposed = addresses.propose(GATEWAY, user.addresses, find_holder)

    assert list(map(str, proposed)) == ["192.0.2.247", "192.0.2.248"]


def test_full_network_asks_for_addresses():
    with pytest.raises(CannotBegin, match="cannot find two free addresses"):
        addresses.propose(IPv4Interface("192.0.2.1/30"), {}, find_holder)


@pytest.mark.parametrize(
    ("address", "why"),
    [
        ("192.0.2.254", "CLOUD_IP_CONFIG_1 has it"),
        ("192.0.2.253", "K3S_VIP has it"),
        ("192.0.2.251", "CLOUD_IP_CONFIG_7 has it"),
        ("192.0.2.250", "K3S_EXISTING_NODE_IP has it"),
        ("192.0.2.249", "VM nas has it"),
        ("192.0.2.1", "it is the gateway"),
        ("192.0.2.255", "it is not a host address in 192.0.2.0/24"),
        ("198.51.100.5", "it is not a host address in 192.0.2.0/24"),
    ],
)
def test_given_address_is_refused(user, address, why):
    with pytest.raises(CannotBegin) as refusal:
        addresses.check(IPv4Address(address), GATEWAY, user.addresses, find_holder)

    assert refusal.value.why == why


def test_network_is_that_of_the_block_or_else_that_of_its_bridge_but_not_of_another_vlan(user):
    bridges = [BridgeState("vmbr0", True, cidr="198.51.100.12/25", gateway="198.51.100.1")]
    with_dhcp = user.block._replace(ip_config="ip=dhcp")

    assert addresses.find_gateway(user.block, bridges) == GATEWAY
    assert addresses.find_gateway(with_dhcp._replace(bridges=("vmbr0",)), bridges) == IPv4Interface("198.51.100.1/25")
    with pytest.raises(CannotBegin, match=r"which network is on vmbr0\.40"):
        addresses.find_gateway(with_dhcp, bridges)


# --- releases ---


def refuse(status, available=()):
    def check(release):
        if release not in available:
            error = DownloadFailed("cannot download")
            error.status = status
            raise error

    return check


@pytest.mark.parametrize(
    ("stable", "newest", "available", "expected"),
    [
        ("v1.36.2+k3s1", "v1.36.3+k3s1", [], Releases("v1.36.2+k3s1", "v1.36.3+k3s1", True)),
        ("v1.36.3+k3s1", "v1.36.3+k3s1", ["v1.36.2+k3s1"], Releases("v1.36.2+k3s1", "v1.36.3+k3s1", False)),
        ("v1.36.3+k3s2", "v1.36.3+k3s2", ["v1.36.1+k3s1"], Releases("v1.36.1+k3s1", "v1.36.3+k3s2", False)),
        ("v1.36.3+k3s1", "v1.36.3+k3s1", [], Releases("v1.36.3+k3s1", "v1.36.3+k3s1", True)),
        ("v1.36.0+k3s1", "v1.36.0+k3s1", ["v1.35.9+k3s1"], Releases("v1.36.0+k3s1", "v1.36.0+k3s1", True)),
    ],
)
def test_upgrade_stays_within_the_stable_minor_version(stable, newest, available, expected):
    assert releases.choose(stable, {"v1.36": newest, "v1.37": "v1.37.1+k3s1"}, refuse(404, available)) == expected


def test_broken_download_server_is_not_taken_for_a_missing_release():
    with pytest.raises(DownloadFailed):
        releases.choose("v1.36.3+k3s1", {}, refuse(503))


# --- running homelab ---


def test_other_text_in_the_volume_fails_the_test():
    state = {"terminated": {"message": "something else\n"}}
    pod = {"status": {"phase": "Succeeded", "containerStatuses": [{"state": state}]}}
    cluster = Mock(clock=SteppingClock(), **{"ssh.return_value": json.dumps(pod)})

    with pytest.raises(HomelabError, match="the file in the volume has changed"):
        Workload(cluster, "server", "agent").read()


def system_pod(name, phase, ready="False"):
    return {"metadata": {"name": name}, "status": {"phase": phase, "conditions": [{"type": "Ready", "status": ready}]}}


@pytest.mark.parametrize(
    ("pods", "why"),
    [
        ([system_pod("coredns-1", "Running", "True"), system_pod("traefik-1", "Pending")], "last seen: traefik-1 "),
        ([system_pod("metrics-server-1", "Running")], "last seen: metrics-server-1 "),
        ([system_pod("helm-install-traefik-1", "Succeeded")], "no pod is running"),
    ],
)
def test_component_of_k3s_that_never_gets_ready_fails_the_test(pods, why):
    cluster = Mock(clock=SteppingClock(), **{"ssh.return_value": json.dumps({"items": pods})})

    with pytest.raises(HomelabError, match=why):
        Workload(cluster, "server", "agent").check_system_pods()


def test_ctrl_c_asks_homelab_to_stop_and_waits_for_it(tmp_path, monkeypatch):
    started = tmp_path / "started"
    os.mkfifo(started)
    (tmp_path / "homelab.py").write_text(
        "import signal, sys\n"
        "signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])\n"
        "open(sys.argv[1], 'w').close()\n"
        "signal.sigwait([signal.SIGTERM])\n"
        "print('finished')\n"
    )
    wait = subprocess.Popen.wait

    def press_ctrl_c(_process):
        monkeypatch.setattr(subprocess.Popen, "wait", wait)
        started.read_text()
        raise KeyboardInterrupt

    monkeypatch.setattr(subprocess.Popen, "wait", press_ctrl_c)
    monkeypatch.setenv("PYTHONPATH", str(tmp_path))

    with (tmp_path / "output").open("w+") as output, pytest.raises(KeyboardInterrupt):
        driver.launch_process([str(started)], output, output, output)

    assert (tmp_path / "output").read_text() == "finished\n"

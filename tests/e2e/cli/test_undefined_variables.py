"""A setting with an undefined variable blocks the steps that would use it, and repairs continue."""

import json

import pytest

from support.scenarios.restore_small_home import ONE_NODE
from support.scenarios.virtual_ip import holders
from support.scenarios.world import power_off, ready_members

VM = "k3s-vm-pve1"


@pytest.fixture
def run_with(lab, homelab):
    def run(*arguments, **settings):
        return homelab.with_file(lab.write_env(homelab.home / "lab.env", **ONE_NODE, **settings), {}, *arguments)

    return run


@pytest.mark.parametrize("command", ["status", "doctor"])
def test_json_has_the_warning_and_the_usual_exit_code(lab, run_with, command):
    lab.reset("self-founded", servers=1)

    result = json.loads(run_with(command, "--json", BACKUP_RECIPIENTS="${AGE_KEY}").out)

    assert result["exit_code"] == 0
    assert any("AGE_KEY is not defined" in warning for warning in result["warnings"])


def test_no_backup_is_written_without_its_recipients(lab, homelab, run_with):
    lab.reset("self-founded", servers=1)
    settings = {"BACKUP_RECIPIENTS": "${AGE_KEY}", "K3S_SERVER_ARGS": "--disable traefik"}

    runs = [run_with(argument, **settings) for argument in ("--cron", "backup", "--yes")]

    assert all(run.exit_code != 0 and "AGE_KEY is not defined" in run.text for run in runs)
    assert list(homelab.home.rglob("*.tar.gz*")) == []


def test_rebuilt_server_keeps_its_flags_and_virtual_ip(lab, run_with):
    lab.reset("self-founded", servers=1)
    vip = lab.network.guest(200)
    run_with("--yes", K3S_SERVER_ARGS="--tls-san=k3s.lan", K3S_VIP=vip)
    power_off(lab, "pve1")

    run = run_with("--yes", K3S_SERVER_ARGS="--tls-san=${NAME}.lan", K3S_VIP="${VIP}")

    assert run.exit_code == 0, run.text
    assert "rebuilt" in run.text
    assert "k3s.lan" in lab.shell(VM, "cat /etc/rancher/k3s/config.yaml.d/zz-homelab-args.yaml")
    assert list(holders(lab, vip)) == [VM]


def test_vm_is_started_if_its_new_os_would_need_the_variable(lab, run_with):
    lab.reset("self-founded", servers=1)
    doctor = run_with("doctor", CLOUD_PASSWORD="${VM_PASSWORD}")
    assert (doctor.exit_code, "VM_PASSWORD is not defined" in doctor.text) == (0, True), doctor.text
    power_off(lab, "pve1")

    run = run_with(CLOUD_PASSWORD="${VM_PASSWORD}")

    assert "not rebuilt" in run.text
    assert VM in ready_members(lab)


def test_new_agent_does_not_join_without_its_flags(lab, run_with):
    lab.reset("unjoined")

    run = run_with(K3S_ROLE_1="agent", K3S_AGENT_ARGS="--node-label site=${SITE}")

    assert run.exit_code != 0
    assert VM not in ready_members(lab)


def test_destroy_refuses_vm_names_that_lack_their_variable(lab, run_with):
    lab.reset("self-founded", servers=1)

    run = run_with("destroy", "--yes", "pve1", VM_NAME_TEMPLATE="${STAGE}k3s-vm-{node}")

    assert (run.exit_code, lab.writes) == (1, [])
    assert "error: VM_NAME_TEMPLATE cannot be used" in run.err

"""A run is killed while it changes k3s on a node, and another command finishes that step."""

from __future__ import annotations

import json

import pytest

from pvelab.lab import Lab
from support.scenarios.harness import Homelab
from support.scenarios.interruptions import killed_at_command
from support.scenarios.long_waits import with_sparse_polling
from support.scenarios.releases import OLD, OLD_WITH_NEWER_ETCD, PATCH, PRESENT
from support.scenarios.world import all_ready, k3s, power_off

pytestmark = with_sparse_polling

SERVER = "k3s-vm-pve1"
BAD_OPTION = "--kube-apiserver-arg audit-policy-file=/etc/audit.yaml"
BEFORE_RESTART = "systemctl restart --no-block"
AFTER_RESTART = "NRestarts"
FIELDS_SINCE_1_8_1 = {"upgrading": ("has_steps",), "reconfiguring": ("name", "outside_address", "is_rolling_back")}


@pytest.fixture
def small(one_node: Lab, shared_clock, tmp_path, capsys, processes) -> Homelab:
    """A cluster that consists of one VM."""
    one_node.reset("self-founded", servers=1)
    return Homelab(one_node, shared_clock, tmp_path, capsys, processes)


def kill_upgrade(lab: Lab, homelab: Homelab, at: str = AFTER_RESTART) -> None:
    with killed_at_command(at):
        homelab("upgrade", "--to", PATCH, "--yes")
    lab.shell("pve1", "; ".join(["sleep 10"] * 12))


def rewrite_journal_as_1_8_1(homelab: Homelab) -> None:
    """Version 1.8.1 recorded fewer fields, and no upgrade steps."""
    path = homelab.state_folder() / "journal.jsonl"
    entries = [json.loads(line) for line in path.read_text().splitlines() if line]
    for entry in entries:
        for field in FIELDS_SINCE_1_8_1.get(entry["event"], ()):
            del entry[field]
    path.write_text("\n".join(json.dumps(entry) for entry in entries if "old_release" not in entry))


def assert_runs(lab: Lab, name: str, release: str) -> None:
    assert " Ready" in lab.shell(name, f"kubectl get node {name}")
    assert k3s(lab)["nodes"][name]["version"] == release
    assert release in lab.shell(name, "k3s --version")


def invocation(lab: Lab) -> str:
    return lab.shell(SERVER, "systemctl show -p InvocationID --value k3s")


@pytest.mark.parametrize("is_from_1_8_1", [False, True])
@pytest.mark.parametrize("name", [SERVER, "k3s-server"], ids=["vm", "outside-proxmox"])
def test_run_puts_the_old_release_back_on_the_only_server(
    one_node: Lab, small: Homelab, name: str, is_from_1_8_1: bool
) -> None:
    if name != SERVER:
        one_node.reset("fresh")
    one_node.fault("bad-release", version=PATCH, machine=name)
    kill_upgrade(one_node, small)
    if is_from_1_8_1:
        rewrite_journal_as_1_8_1(small)

    run = small()

    assert run.exit_code == 0, run.text
    assert "unknown flag: --pod-infra-container-image" in run.text
    assert_runs(one_node, name, PRESENT)


@pytest.mark.parametrize("is_from_1_8_1", [False, True])
@pytest.mark.parametrize(("at", "release"), [(BEFORE_RESTART, PRESENT), (AFTER_RESTART, PATCH)])
def test_healthy_k3s_keeps_running_and_gets_the_matching_binary(
    one_node: Lab, small: Homelab, at: str, release: str, is_from_1_8_1: bool
) -> None:
    kill_upgrade(one_node, small, at)
    if is_from_1_8_1:
        rewrite_journal_as_1_8_1(small)
    started_as = invocation(one_node)

    run = small("--cron")

    assert (run.exit_code, invocation(one_node)) == (0, started_as), run.text
    assert_runs(one_node, SERVER, release)


def test_killed_rollback_is_resumed_even_if_the_old_binary_is_lost(one_node: Lab, small: Homelab) -> None:
    one_node.fault("bad-release", version=PATCH, machine=SERVER)
    kill_upgrade(one_node, small, "mv -f /usr/local/bin/k3s.before")
    one_node.shell(SERVER, "rm /usr/local/bin/k3s.before")

    run = small()

    assert run.exit_code == 0, run.text
    assert_runs(one_node, SERVER, PRESENT)


@pytest.mark.parametrize("is_from_1_8_1", [False, True])
def test_step_on_a_stopped_vm_is_finished_by_the_run_that_starts_it(
    one_node: Lab, small: Homelab, is_from_1_8_1: bool
) -> None:
    one_node.fault("bad-release", version=PATCH, machine=SERVER)
    kill_upgrade(one_node, small)
    if is_from_1_8_1:
        rewrite_journal_as_1_8_1(small)
    power_off(one_node, "pve1")

    small(STOPPED_VM="start")

    assert_runs(one_node, SERVER, PRESENT)


@pytest.mark.parametrize("is_from_1_8_1", [False, True])
def test_release_with_a_newer_etcd_stays_until_the_backup_is_restored(
    one_node: Lab, small: Homelab, is_from_1_8_1: bool
) -> None:
    one_node.reset("self-founded", servers=1, k3s_version=OLD)
    one_node.fault("bad-release", version=OLD_WITH_NEWER_ETCD, machine=SERVER)
    assert small("upgrade", "--yes").exit_code == 1
    if is_from_1_8_1:
        rewrite_journal_as_1_8_1(small)

    refused = small("upgrade", "--yes")

    assert (refused.exit_code, "restore --rollback" in refused.text) == (1, True), refused.text
    assert OLD_WITH_NEWER_ETCD in one_node.shell(SERVER, "k3s --version")
    assert small("restore", "--rollback", "--yes").exit_code == 0
    assert_runs(one_node, SERVER, OLD)
    assert "interrupted" not in small().text


def test_upgrade_and_its_rollback_first_undo_an_option_that_a_killed_run_left(one_node: Lab, small: Homelab) -> None:
    for words, release in ((("upgrade", "--to", PATCH), PATCH), (("restore", "--rollback"), PRESENT)):
        with killed_at_command(BEFORE_RESTART):
            small("--yes", K3S_SERVER_ARGS=BAD_OPTION)
        if release == PATCH:
            rewrite_journal_as_1_8_1(small)

        run = small(*words, "--yes")

        assert run.exit_code == 0, run.text
        assert_runs(one_node, SERVER, release)
        assert one_node.shell(SERVER, "ls -A /etc/rancher/k3s/config.yaml.d") == ""


def test_outside_server_that_is_off_is_named_and_its_step_is_kept(one_node: Lab, small: Homelab) -> None:
    one_node.reset("fresh")
    kill_upgrade(one_node, small)
    one_node.fault("server-off", machine="k3s-server")

    refused = small("upgrade", "--to", PATCH, "--yes")

    assert refused.exit_code != 0
    assert f"cannot finish the upgrade to k3s {PATCH} on k3s-server" in refused.text
    one_node.clear_faults()
    one_node.shell("pve1", "; ".join(["sleep 10"] * 12))
    assert "is now complete" in small("upgrade", "--to", PATCH, "--yes").text


def test_agent_is_rolled_back_while_the_only_server_is_off(lab: Lab, homelab: Homelab) -> None:
    lab.reset("self-founded", servers=1)
    with killed_at_command(AFTER_RESTART):
        homelab("--yes", K3S_AGENT_ARGS="--debug")
    power_off(lab, "pve1")

    run = homelab(STOPPED_VM="start")

    assert (run.exit_code, all_ready(lab)) == (0, True), run.text
    assert lab.shell("k3s-vm-pve2", "ls -A /etc/rancher/k3s/config.yaml.d") == ""


@pytest.mark.parametrize("repair", ["restart", "rebuild"])
def test_only_server_that_hangs_during_its_upgrade_can_be_repaired(one_node: Lab, small: Homelab, repair: str) -> None:
    kill_upgrade(one_node, small)
    one_node.fault("panic", machine=SERVER)

    run = small(repair, SERVER, "--yes")

    assert run.exit_code == 0, run.text
    assert_runs(one_node, SERVER, PATCH)
    assert json.loads(small("status", "--json").out)["unfinished"] == []


def test_no_other_vm_is_restarted_while_the_upgrade_of_a_hung_one_is_unfinished(lab: Lab, homelab: Homelab) -> None:
    lab.reset("self-founded", servers=1)
    kill_upgrade(lab, homelab)
    lab.fault("panic", machine=SERVER)
    earlier = len(lab.writes)

    run = homelab("restart", "k3s-vm-pve2", "--yes")

    assert run.exit_code == 1, run.text
    assert [write.what for write in lab.writes[earlier:] if "/qemu/" in write.path] == []
    assert f"restart {SERVER}" in run.err

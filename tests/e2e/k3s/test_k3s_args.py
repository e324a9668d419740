"""K3S_SERVER_ARGS and K3S_AGENT_ARGS: at creation, as a later change, and through rebuilds and restores."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from pvelab.lab import Lab
from support.scenarios.harness import Homelab
from support.scenarios.interruptions import killed_at_command
from support.scenarios.world import all_ready, before, k3s, power_off, ready_members

FIRST = "k3s-vm-pve1"
SECOND = "k3s-vm-pve2"
THIRD = "k3s-vm-pve3"
CONFIG = "/etc/rancher/k3s/config.yaml"
NO_TRAEFIK = "--disable traefik"
MISSING_FILE = "--kube-apiserver-arg audit-policy-file=/etc/audit.yaml"
SECRET = "wJalrXUtnFEMI-K7MDENG"


def running_args(lab: Lab, name: str) -> str:
    node = json.loads(lab.shell(FIRST, f"kubectl get node {name} -o json"))
    return " ".join(json.loads(node["metadata"]["annotations"]["k3s.io/node-args"]))


def has_traefik(lab: Lab) -> bool:
    return "traefik" in lab.shell(FIRST, "kubectl -n kube-system get deployments -o json")


def drop_ins(lab: Lab, name: str) -> list[str]:
    return lab.shell(name, f"ls -A {CONFIG}.d 2>/dev/null || true").split()


def backups(homelab: Homelab) -> list[Path]:
    return list(homelab.home.rglob("*change-of-k3s-options*"))


def test_new_cluster_has_the_flags_until_the_key_is_removed(lab: Lab, homelab: Homelab) -> None:
    lab.reset("bare")
    keys = {"K3S_SERVER_ARGS": "--disable=traefik,servicelb", "K3S_AGENT_ARGS": "--kubelet-arg max-pods=200"}

    created = homelab("create-cluster", K3S_ROLE_2="server", K3S_ROLE_3="agent", **keys)

    assert all("--disable traefik --disable servicelb" in running_args(lab, name) for name in (FIRST, SECOND)), (
        created.text
    )
    assert "--kubelet-arg max-pods=200" in running_args(lab, THIRD)
    assert not has_traefik(lab)
    assert "traefik" not in lab.shell(SECOND, f"cat {CONFIG}")

    removed = homelab("--yes", K3S_EXISTING_NODE_IP=lab.shell(FIRST, "hostname -I").split()[0])

    assert removed.exit_code == 0, removed.text
    assert [drop_ins(lab, name) for name in (FIRST, SECOND, THIRD)] == [[], [], []]
    assert "--disable" not in running_args(lab, SECOND)
    assert has_traefik(lab)


def test_added_flag_is_planned_and_reported_but_applied_only_after_confirmation(lab: Lab, homelab: Homelab) -> None:
    lab.reset("self-founded")
    keys = {"K3S_SERVER_ARGS": f"{NO_TRAEFIK} --etcd-s3-secret-key {SECRET}"}

    plan = homelab("plan", "--json", **keys)
    assert lab.writes == []
    unconfirmed = [homelab("--cron", **keys), homelab(**keys), homelab.at_terminal("n\n", **keys)]

    change = json.loads(plan.out)["nodes"][0]["k3s_args"]
    assert change["added"] == ["--disable=traefik", "--etcd-s3-secret-key=***"]
    assert "uninstalls Traefik" in change["notes"][0]
    assert all(run.exit_code == 0 and "is not applied" in run.text for run in unconfirmed)
    assert has_traefik(lab)
    assert backups(homelab) == []
    assert "is not applied" in homelab("status", **keys).err

    confirmed = homelab.at_terminal("y\n", "--verbose", **keys)

    assert confirmed.exit_code == 0, confirmed.text
    assert all(NO_TRAEFIK in running_args(lab, name) for name in (FIRST, SECOND, THIRD))
    assert not has_traefik(lab)
    assert len(backups(homelab)) == 1
    logs = "".join(path.read_text() for path in homelab.home.rglob("*.log"))
    assert SECRET not in "".join(run.text for run in (plan, *unconfirmed, confirmed)) + logs


def test_run_with_nothing_to_do_sends_the_same_requests_with_and_without_flags(lab: Lab, homelab: Homelab) -> None:
    lab.reset("self-founded", servers=1)
    keys = {"K3S_SERVER_ARGS": NO_TRAEFIK}
    arrivals: list[object] = []
    lab.on_request(arrivals.append)

    def count_requests(**settings: str) -> int:
        assert homelab("--yes", **settings).exit_code == 0
        arrivals.clear()
        assert homelab(**settings).exit_code == 0
        return len(arrivals)

    assert count_requests() == count_requests(**keys)


def test_bad_changes_are_rejected_before_any_restart(lab: Lab, homelab: Homelab) -> None:
    lab.reset("healthy")

    for args, reason in {
        "--disabel traefik": "Did you mean --disable?",
        "--cluster-cidr 10.50.0.0/16": "from 10.42.0.0/16 to 10.50.0.0/16",
        NO_TRAEFIK: "k3s-server would differ",
    }.items():
        run = homelab("--yes", K3S_SERVER_ARGS=args)

        assert run.exit_code == 3, run.text
        assert reason in run.text
    assert drop_ins(lab, FIRST) == []
    assert backups(homelab) == []


def test_unknown_flag_is_rejected_before_k3s_first_starts(lab: Lab, homelab: Homelab) -> None:
    lab.reset("unjoined")

    run = homelab("run", "pve3", K3S_ROLE_3="agent", K3S_AGENT_ARGS=NO_TRAEFIK)

    assert "`k3s agent` has no flag --disable" in run.text
    assert THIRD not in k3s(lab)["nodes"]
    assert "not-found" in lab.shell(THIRD, "systemctl show -p LoadState k3s-agent")


def test_server_does_not_join_with_flags_that_an_outside_server_lacks(lab: Lab, homelab: Homelab) -> None:
    lab.reset("unjoined")

    run = homelab("run", "pve3", K3S_ROLE_3="server", K3S_SERVER_ARGS=NO_TRAEFIK)

    assert "k3s-server would differ" in run.text
    assert THIRD not in k3s(lab)["nodes"]
    assert "k3s-server would differ" in homelab("plan", K3S_SERVER_ARGS=NO_TRAEFIK).err


def test_only_server_is_rolled_back_if_k3s_does_not_start(lab: Lab, homelab: Homelab) -> None:
    lab.reset("self-founded", servers=1)

    run = homelab("--yes", K3S_SERVER_ARGS=MISSING_FILE, K3S_AGENT_ARGS="--debug")

    assert run.exit_code == 3, run.text
    assert "/etc/audit.yaml: no such file" in run.text
    assert "rolled back" in run.text
    assert all_ready(lab)
    assert [drop_ins(lab, name) for name in (FIRST, SECOND)] == [[], []]


@pytest.mark.parametrize("later_s", [0, 120], ids=["while-k3s-stops", "while-k3s-crashes"])
def test_scheduled_run_rolls_back_what_a_killed_run_left_broken(lab: Lab, homelab: Homelab, later_s: int) -> None:
    lab.reset("self-founded", servers=1)
    with killed_at_command("NRestarts"):
        homelab("--yes", K3S_SERVER_ARGS=MISSING_FILE)
    lab.shell("pve1", f"sleep {later_s}")

    run = homelab("--cron", K3S_SERVER_ARGS=MISSING_FILE)

    assert "rolled back" in run.text
    assert all_ready(lab)
    assert drop_ins(lab, FIRST) == []


def test_flags_survive_an_undo_and_a_rebuild(lab: Lab, homelab: Homelab) -> None:
    lab.reset("self-founded", servers=1)
    keys = {"K3S_SERVER_ARGS": NO_TRAEFIK}
    assert homelab("--replace", FIRST, "--yes", **keys).exit_code == 0

    for words in (("undo", FIRST, "--yes"), ("--replace", FIRST)):
        run = homelab(*words, **keys)
        assert run.exit_code == 0, run.text
        assert NO_TRAEFIK in running_args(lab, FIRST)
    assert "k3s_args" not in homelab("plan", "--json", **keys).out


def test_restoring_the_safety_backup_brings_back_the_previous_flags(lab: Lab, homelab: Homelab) -> None:
    lab.reset("self-founded", servers=1)
    assert homelab("--yes", K3S_SERVER_ARGS=NO_TRAEFIK).exit_code == 0
    power_off(lab, "pve1", "pve2", "pve3")

    restored = homelab("restore", str(backups(homelab)[0]), "--yes", K3S_SERVER_ARGS=NO_TRAEFIK)

    assert restored.exit_code == 0, restored.text
    assert "--disable" not in running_args(lab, FIRST)
    assert has_traefik(lab)


def test_change_stops_while_a_server_is_down_and_resumes_with_the_same_backup(lab: Lab, homelab: Homelab) -> None:
    lab.reset("self-founded")
    keys = {"K3S_SERVER_ARGS": NO_TRAEFIK, "STOPPED_VM": "start"}
    before(lab, ".*--raw /readyz.*", lambda: power_off(lab, "pve3"))

    stopped = homelab("--yes", **keys)

    assert f"K3S_SERVER_ARGS was not applied to {SECOND}" in stopped.text
    assert "once the VM is running" in homelab("plan", **keys).out
    taken = backups(homelab)

    resumed = homelab("--yes", **keys)

    assert resumed.exit_code == 0, resumed.text
    assert backups(homelab) == taken
    assert all(NO_TRAEFIK in running_args(lab, name) for name in (FIRST, SECOND, THIRD))


def test_failed_backup_prevents_the_change_and_a_failed_rollback_is_retried(lab: Lab, homelab: Homelab) -> None:
    lab.reset("self-founded", servers=1)
    keys = {"K3S_AGENT_ARGS": "--debug"}
    lab.fault("on", do="error", command="k3s etcd-snapshot", status=1, text="no space left on device")
    assert "because the backup failed" in homelab("--yes", **keys).text
    assert drop_ins(lab, SECOND) == []
    lab.clear_faults()
    lab.fault("on", do="error", command="systemctl restart --no-block", status=1, text="Failed to connect to bus")

    failed = homelab("--yes", **keys)

    assert "starts neither with the new K3S_AGENT_ARGS nor with the previous options" in failed.text
    lab.clear_faults()
    assert homelab().exit_code == 0
    assert drop_ins(lab, SECOND) == []


def test_cluster_without_flannel_waits_for_a_cni_and_nothing_is_rolled_back(lab: Lab, homelab: Homelab) -> None:
    lab.reset("bare")
    keys = {"K3S_SERVER_ARGS": "--flannel-backend=none --disable-network-policy --disable-kube-proxy"}

    created = homelab("create-cluster", **keys)

    assert created.exit_code == 0, created.text
    assert f"{THIRD} is waiting for a CNI" in created.text
    assert (len(k3s(lab)["nodes"]), ready_members(lab)) == (3, set())
    keys["K3S_EXISTING_NODE_IP"] = lab.shell(FIRST, "hostname -I").split()[0]
    rebuilt = homelab("--replace", THIRD, **keys)
    assert rebuilt.exit_code == 0, rebuilt.text
    assert "waiting for a CNI" in homelab("status", **keys).out

    cilium = {"apiVersion": "apps/v1", "kind": "DaemonSet", "metadata": {"name": "cilium", "namespace": "kube-system"}}
    lab.shell(FIRST, f"echo '{json.dumps(cilium)}' > /tmp/cilium.json && kubectl create -f /tmp/cilium.json")
    lab.wait_until(lambda: all_ready(lab))

    assert "CNI" not in homelab(**keys).text


def test_kubelet_policy_and_virtual_ip_share_one_restart_and_one_rollback_without_old_state(lab, homelab):
    lab.reset("self-founded", servers=1)
    state = "/var/lib/kubelet/cpu_manager_state"
    policy = "--kubelet-arg cpu-manager-policy=static"
    virtual_ip = lab.network.guest(200)
    lab.shell(FIRST, f"echo old > {state}")
    found: list[str] = []

    def start_kubelet():
        found.append(lab.shell(FIRST, f"touch {state}; cat {state}; echo old > {state}"))

    before(lab, ".*systemctl restart.* k3s", start_kubelet, each=True)

    failed = homelab("--yes", K3S_VIP=virtual_ip, K3S_SERVER_ARGS=f"{policy} {MISSING_FILE}")
    assert (found, drop_ins(lab, FIRST)) == (["", ""], []), failed.text

    found.clear()
    run = homelab("--yes", K3S_VIP=virtual_ip, K3S_SERVER_ARGS=policy)
    assert (run.exit_code, found) == (0, [""]), run.text
    assert policy in running_args(lab, FIRST)
    assert virtual_ip in lab.shell(FIRST, "ip -j address show")

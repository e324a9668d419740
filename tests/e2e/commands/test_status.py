"""status shows every node on one screen, says what a run would do, and changes nothing."""

import json
import os
import pty
import re
import socket
import sys
from datetime import datetime

import pytest

from support.output import unwrapped
from support.scenarios.planting import broken, nothing, typed
from support.scenarios.releases import NEXT_RELEASE, PATCH, PRESENT
from support.scenarios.world import NAME, NO_JOIN, address_of

NODES = ("pve1", "pve2", "pve3")
END = "(end)"


def row(run, node):
    """The table's line for the node, or for its VM if that has migrated."""
    return next(line for line in run.out.splitlines() if re.match(rf"{node} |pve\d  k3s-vm-{node} ", line))


def nodes(run):
    told = json.loads(run.out)
    assert told["exit_code"] == run.exit_code, run.text
    return {node["node"]: node for node in told["nodes"]}


def without_commands(text):
    """Return the output without the long command that starts homelab in tests."""
    return re.sub(r"\S+ run python -m homelab\.main --env \S+", "homelab", text)


@pytest.mark.core
def test_healthy_cluster_shows_one_line_per_node_and_nothing_to_do(homelab, lab, via):
    lab.reset("healthy")
    first, second, third = (address_of(lab, node) for node in NODES)

    lab.write_env(homelab.home / ".env")

    run = homelab.without_file({"COLUMNS": "86"}, "status", "--via", via)

    assert (run.exit_code, run.err) == (0, "")
    assert re.sub(r" [23]d ", " 3d ", run.out).splitlines() == [
        f"HOST  VM           {'ADDRESS':<{len(first)}}  CPU  MEMORY  K3S             OS AGE  STATE",
        f"pve1  k3s-vm-pve1  {first}    2   8 GiB  server v1.36.2  3d      Ready",
        f"pve2  k3s-vm-pve2  {second}    4  16 GiB  server v1.36.2  3d      Ready",
        f"pve3  k3s-vm-pve3  {third}    1   4 GiB  agent v1.36.2   3d      Ready",
        "",
        "Cluster        healthy; the API survives the loss of one server",
        "               DNS and ingress do not; set K3S_SYSTEM_REPLICAS=all in .env",
        "Plan           nothing to do",
        "Cluster state  not backed up                poetry run python -m homelab.main backup",
        "App data       no volumes yet",
        "Updates        k3s v1.36.3                  poetry run python -m homelab.main upgrade",
        "Self-repair    no schedule on this machine",
        "               poetry run python -m homelab.main schedule --on pve1",
        "Settings       ~/.env",
        "Add --details to see more.",
    ]
    assert lab.writes == []
    assert not (homelab.home / "state").exists()
    assert homelab("status", "--quiet").text == ""


@pytest.mark.parametrize("settings", [{}, NO_JOIN], ids=["with-k3s", "without"])
def test_status_reads_no_more_than_an_idle_run_except_for_backups_and_health_checks(homelab, lab, settings):
    def count_requests(*words):
        earlier = len(lab.requests)
        homelab(*words, **settings)
        at_home = [request for request in lab.requests[earlier:] if request.via != "http"]

        # Threads that miss the cache at the same moment each ask for the same permissions, so those count once.
        asked_paths = [request.params.get("path") for request in at_home if request.path == "/access/permissions"]
        return len(at_home) - len(asked_paths) + len(set(asked_paths))

    lab.reset("healthy")
    homelab(**settings)
    by_run = count_requests()

    by_status = count_requests("status")

    for_pods_etcd_and_disks = 0 if settings else 4 + len(NODES)
    for_restarts_of_k3s = 0 if settings else 4 * len(NODES)  # a login takes three
    for_network = 0 if settings else 3 * len(NODES)  # the route, the gateway and DNS
    for_apps_without_pods = 0 if settings else 3  # CronJobs, Deployments and StatefulSets
    for_checks = for_pods_etcd_and_disks + for_restarts_of_k3s + for_network + for_apps_without_pods
    allowed = by_run + 4 * len(NODES) + 1 + for_checks
    assert by_status <= allowed


def moved(lab):
    lab.move_vm(102, "pve2")
    zones = "topology.kubernetes.io/zone=pve2 failure-domain.beta.kubernetes.io/zone=pve2"
    lab.shell("k3s-server", f"kubectl label node {NAME} {zones} --overwrite")


def cordoned(lab):
    lab.shell("k3s-server", f"kubectl cordon {NAME}")


def k3s_stopped(minutes):
    def plant(lab):
        lab.shell(NAME, "systemctl stop k3s-agent")
        pass_minutes(lab, minutes)

    return plant


def node_away(lab):
    lab.fault("node-down", node="pve3")
    pass_minutes(lab, 7)


def pass_minutes(lab, count):
    for _ in range(count):
        lab.shell("k3s-server", "sleep 60")


SITUATIONS = {
    "stopped": (
        *("stopped", nothing, {}, 1),
        *("stopped, not Ready 2d", f"Plan a manual run would rebuild {NAME}"),
    ),
    "stopped-by-choice": (
        *("stopped", nothing, {"STOPPED_VM": "keep"}, 0),
        *("stopped, not Ready 2d", "pve3: nothing to do: VM is stopped; STOPPED_VM=keep"),
    ),
    "io-error": (
        *("unknown", nothing, {}, 1),
        *("io-error, not Ready 2d", "could not write to its disk (io-error). Its storage has free space now"),
    ),
    "not-ready": (
        *("healthy", k3s_stopped(minutes=7), {}, 1),
        *(
            "  not Ready 6m",
            f"{NAME} is not Ready. To repair it",
        ),
    ),
    "just-not-ready": (
        *("healthy", k3s_stopped(minutes=1), {}, 1),
        *("not Ready ", f"{NAME} is not Ready."),
    ),
    "not-joined": (
        *("unjoined", nothing, {}, 1),
        *("running, not in k3s", "pve3: running"),
    ),
    "cordoned": ("healthy", cordoned, {}, 0, "Ready, cordoned", "Plan nothing to do"),
    "moved": (
        *("healthy", moved, {}, 0),
        *("Ready", "Plan nothing to do"),
    ),
    "renamed": (
        *("healthy", typed("pve3", "qm set 102 --name other"), {}, 1),
        *(f"Ready as {NAME}", f"qm set 102 --name {NAME}"),
    ),
    "locked": (
        *("stopped", typed("pve3", "qm set 102 --lock backup"), {}, 1),
        *("stopped, not Ready 2d", "(vmid=102) is locked (backup). Wait for the backup to finish."),
    ),
    "node-away": (
        *("healthy", node_away, {}, 1),
        *("unreachable, not Ready 6m", "Proxmox host pve3 is offline. Check the power"),
    ),
    "node-just-gone": (
        *("healthy", broken("node-down", node="pve3"), {}, 1),
        *("unreachable, but Ready", "Proxmox host pve3 is offline."),
    ),
    "no-quorum": (
        *("fresh", broken("no-quorum"), {}, 1),
        *("unknown", "The Proxmox cluster has no quorum"),
    ),
    "switched-off-in-env": (
        *("healthy", nothing, {"NODE_ENABLED_3": "0"}, 0),
        *("Ready", "pve3: nothing to do: running; NODE_ENABLED_3=0"),
    ),
    "wrong-key": (
        *("healthy", nothing, {"CPU_RATIO_3": "half"}, 1),
        *("skipped", "pve3: CPU_RATIO_3='half' cannot be used: it is not a plain number Set CPU_RATIO_3"),
    ),
    "no-cluster": (
        *("healthy", broken("server-off", machine="k3s-server"), {}, 1),
        *("running", "The cluster does not respond. SSH to ubuntu@"),
    ),
    "no-k3s-wanted": (
        *("healthy", nothing, NO_JOIN, 0),
        *("running", "k3s: K3S_EXISTING_NODE_IP not set, skipping k3s join"),
    ),
    "bare": (
        *("bare", nothing, {}, 1),
        *("no VM", "a manual run would create 3 VMs"),
    ),
}


@pytest.mark.parametrize(
    ("seed", "plant", "settings", "exit_code", "state", "told"), SITUATIONS.values(), ids=SITUATIONS
)
def test_status_summarizes_the_situation_and_agrees_with_a_run(
    homelab, lab, seed, plant, settings, exit_code, state, told
):
    lab.reset(seed)
    plant(lab)
    planted = len(lab.writes)

    run = homelab("status", **settings)

    assert run.exit_code == exit_code, run.text
    assert state in row(run, "pve3")
    assert told in unwrapped(run.out)
    assert len(run.out.splitlines()) < 24
    assert lab.writes[planted:] == []
    planned = json.loads(homelab("plan", "--json", **settings).out)
    is_calm = {one["status"] for one in planned["outcomes"]} <= {"ok", "skipped"}
    assert is_calm == (exit_code == 0)
    seen = nodes(homelab("status", "--json", **settings))
    assert {node["node"]: node["action"] for node in planned["nodes"]}.items() <= {
        name: node["action"] for name, node in seen.items()
    }.items()


def test_lost_cluster_is_named_first_and_without_its_symptoms(homelab, lab):
    lab.reset("self-founded", servers=1)
    homelab("--cron")
    lab.fault("burnt-down")

    run = homelab("status")

    assert (run.exit_code, run.err) == (1, "")
    assert run.out.startswith("The cluster is gone")
    assert re.findall("homelab (.*)", without_commands(run.out)) == ["recover"]
    assert "SSH" not in run.out


def test_server_that_was_removed_with_delete_vm_does_not_count_as_lost(homelab, lab):
    lab.reset("self-founded", servers=2)
    assert homelab().exit_code == 0
    assert homelab("delete-vm", "k3s-vm-pve2", "--yes", "--force").exit_code == 0
    lab.shell("pve1", "qm stop 100")

    run = homelab("status")

    assert ("start k3s-vm-pve1" in run.out, "restore" in run.out) == (True, False), run.text


def test_address_comes_from_the_guest_agent_when_k3s_does_not_report_it(homelab, lab):
    lab.reset("healthy")
    lab.fault("agent-missing", vm="k3s-vm-pve2")

    run = homelab("status", **NO_JOIN)

    assert f" {address_of(lab, 'pve3')} " in row(run, "pve3")
    assert row(run, "pve2").split()[2] == "?"


def test_size_that_differs_from_env_is_shown_with_the_command_that_applies_it(homelab, lab):
    lab.reset("healthy")

    run = homelab("status", "pve3", VM_MEMORY_3="2048")

    assert f"VM_MEMORY_3 is not applied to {NAME} yet" in run.text
    assert "change the memory from" in run.out
    assert f"homelab restart {NAME}\n" in without_commands(run.out)


def test_json_has_numbers_and_times(homelab, lab):
    lab.reset("stopped")
    lab.shell("pve3", "qm set 102 --description 'homelab: image fd572cc57749 of 2025-09-01T00:00:00Z'")

    node = nodes(homelab("status", "--json", "--node", "pve3"))["pve3"]

    assert (node["vm"], node["vmid"], node["cores"], node["memory_mib"]) == (NAME, 102, 1, 4096)
    assert (node["role"], node["k3s_version"], node["is_ready"]) == ("agent", PRESENT, False)
    assert node["image_published_at"] == "2025-09-01T00:00:00Z"
    created, down = (datetime.fromisoformat(node[key]) for key in ("vm_created_at", "not_ready_since"))
    assert created < down
    assert re.search(r"v1\.36\.2 +[0-9]d  ", row(homelab("status"), "pve3"))


def test_only_the_node_that_is_named_is_shown(homelab, lab):
    lab.reset("stopped")

    run = homelab("status", "--node", "pve1")

    assert (run.exit_code, "nothing to do" in run.out) == (0, True)
    assert re.findall(r"k3s-vm-\w+", run.out) == ["k3s-vm-pve1"]


def test_warnings_of_a_run_are_reported_too(homelab, lab):
    lab.reset("healthy")

    run = homelab("status", "--json", STORAGE_9="local")

    (warning,) = json.loads(run.out)["warnings"]
    assert "STORAGE_9" in warning
    assert run.err == f"warning: {warning}\n"


def test_rejected_token_fails_status_as_it_fails_a_run(homelab, lab):
    wrong = lab.env["API_TOKEN"].rpartition("=")[0] + "=00000000-0000-0000-0000-000000000000"

    status = homelab("status", "--json", API_TOKEN=wrong)
    plan = homelab("plan", "--json", API_TOKEN=wrong)

    assert (status.exit_code, status.text) == (plan.exit_code, plan.text)


def test_terminal_gets_the_same_lines_in_colour(homelab, lab, monkeypatch):
    lab.reset("stopped")
    plain = homelab("status").out
    ours, theirs = pty.openpty()

    with os.fdopen(theirs, "w") as terminal, monkeypatch.context() as patched:
        patched.setattr(sys, "stdout", terminal)
        homelab.with_file(homelab.home / "lab.env", {"TERM": "xterm"}, "status")
        terminal.write(END)
        terminal.flush()
        screen = ""
        while END not in screen:
            screen += os.read(ours, 65536).decode()
    os.close(ours)

    lines = re.sub(r"\x1b\[[\d;]*m", "", screen.removesuffix(END)).splitlines()
    assert [line.rstrip() for line in lines] == plain.splitlines()
    assert "\x1b[32mReady\x1b[0m" in screen
    assert "\x1b[33mstopped, not Ready 2d\x1b[0m" in screen


@pytest.mark.parametrize(("columns", "left_out"), [(90, set()), (68, {"AGE"}), (57, {"AGE", "CPU", "MEMORY"})])
def test_healthy_node_takes_one_line_on_a_narrow_terminal(homelab, lab, monkeypatch, columns, left_out):
    lab.reset("healthy")
    monkeypatch.setattr("homelab.report.terminal.DEFAULT_COLUMNS", columns)

    lines = homelab("status").out.splitlines()

    assert {"AGE", "CPU", "MEMORY", "STATE"} - {*lines[0].split()} == left_out
    assert [line.split()[-1] for line in lines[:4]] == ["STATE", *["Ready"] * 3]
    assert max(map(len, lines[:4])) <= columns


# --- what is newer --------------------------------------------------------------------------------------------------


def downloads(lab):
    return [request.path for request in lab.requests if request.via == "http"]


def test_newer_image_and_releases_are_reported_and_checked_once_a_day(homelab, lab):
    lab.reset("healthy")
    for node, vmid in (("pve2", 101), ("pve3", 102)):
        lab.shell(node, f"qm set {vmid} --description 'homelab: image 0123456789ab of 2025-07-01T00:00:00Z'")

    run = homelab("status")

    told = without_commands(run.out)
    assert run.exit_code == 0, run.text
    assert "Ubuntu for 2 VMs homelab renew" in unwrapped(told)
    newer = json.loads(homelab("status", "--json").out)["newer"]
    assert [one["release"] for one in newer["k3s"]] == [PATCH, NEXT_RELEASE]
    assert {one["vm"] for one in newer["images"]} == {"k3s-vm-pve2", "k3s-vm-pve3"}
    assert len(downloads(lab)) == 3
    lab.shell("k3s-server", f"sleep {25 * 3600}")
    assert "Updates" in homelab("status").out
    assert len(downloads(lab)) == 6


@pytest.mark.parametrize(
    "settings",
    [{"K3S_VERSION": PRESENT}, {"K3S_CHANNEL_URL": None}, NO_JOIN],
    ids=["chosen", "mirror-without-a-list", "no-cluster"],
)
def test_setup_that_does_not_follow_the_channels_shows_no_newer_release(homelab, lab, settings):
    lab.reset("healthy")

    run = homelab("status", "--json", **settings)

    assert json.loads(run.out)["newer"]["k3s"] == []
    assert "/k3s/channels" not in downloads(lab)


def test_internet_outage_neither_fails_nor_delays_status(homelab, lab, monkeypatch):
    monkeypatch.setattr("homelab.clients.http.READ_TIMEOUT_S", 600)  # this timeout is in real time
    lab.reset("healthy")
    with socket.create_server(("127.0.0.1", 0)) as silent:
        settings = {"K3S_CHANNEL_URL": f"http://127.0.0.1:{silent.getsockname()[1]}/channels"}
        first = homelab("status", **settings)
        second = homelab("status", **settings)
        with silent.accept()[0] as lookup:
            assert lookup.recv(1 << 16).startswith(b"GET /channels")
            with pytest.raises(BlockingIOError):  # `status` has ended although the lookup is still waiting
                lookup.recv(1, socket.MSG_DONTWAIT)

    assert (first.exit_code, first.err, "Updates" in first.out) == (0, "", False), first.text
    assert second == first

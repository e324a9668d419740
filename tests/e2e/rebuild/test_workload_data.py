"""Scenarios in which a rebuild or a deletion has to tell workload data from other host paths."""

from __future__ import annotations

import json
from shlex import quote

import pytest

from pvelab.lab import Lab
from support.scenarios.harness import Homelab
from support.scenarios.leaving_members import a_replica
from support.scenarios.one_agent import reset_to_one_agent
from support.scenarios.user_data import SERVER, add_pod, read, succeeds, switch_off
from support.scenarios.workload_data import AWKWARD, DATA, host_path_line, moved, states, write_state
from support.scenarios.world import NAME, ONLY_PVE3, create, ready_members, system_disk, vm_on

NOT_DATA = ("/opt/vendor", "/usr/lib/vendor", "/srv/vendor-link", "/srv/settings.yaml")


@pytest.fixture(autouse=True)
def one_agent(lab: Lab) -> None:
    reset_to_one_agent(lab)


def create_paths_that_are_not_data(lab: Lab, vm: str) -> None:
    """Create two directories of a package, a link to one of them, and a link to a single file."""
    write_state(lab, vm, NOT_DATA[:2], "packaged")
    for line in ("/opt/vendor/state", "/lib/vendor/state"):
        lab.shell(vm, f"echo {line} >> /var/lib/dpkg/info/vendor.list")
    lab.shell(
        vm, "ln -s /opt/vendor /srv/vendor-link; echo a > /srv/real.yaml; ln -s real.yaml /srv/settings.yaml; sync"
    )


@pytest.mark.parametrize("is_stopped", [False, True], ids=["running", "stopped"])
def test_only_workload_data_moves_whatever_its_name_and_fstab_keeps_its_mode(
    lab: Lab, homelab: Homelab, is_stopped: bool
) -> None:
    write_state(lab, NAME, AWKWARD, "first")
    create_paths_that_are_not_data(lab, NAME)
    lab.shell(NAME, "echo 'nas:/a /mnt/a nfs noauto 0 0' >> /etc/fstab; chmod 600 /etc/fstab; mkdir -p /mnt/a/b; sync")
    add_pod(lab, *AWKWARD, *NOT_DATA, "/mnt/a/b")
    if is_stopped:
        switch_off(lab, "stop")
    old = system_disk(vm_on(lab, "pve3")[1])

    succeeds(homelab, "--replace", NAME)

    assert system_disk(vm_on(lab, "pve3")[1]) != old
    assert (moved(lab), states(lab, NAME, AWKWARD)) == (set(AWKWARD), {"first"})
    assert read(lab, "/srv/settings.yaml") == "a"
    assert lab.shell(NAME, f"stat -c %a /etc/fstab {DATA}/belongings/fstab").split() == ["600", "600"]
    write_state(lab, NAME, AWKWARD, "second")
    succeeds(homelab, "undo", NAME, "--yes")
    assert states(lab, NAME, AWKWARD) == {"second"}


def test_data_of_an_idle_cron_job_is_protected_on_the_node_that_has_it(lab: Lab, homelab: Homelab) -> None:
    write_state(lab, NAME, ("/opt/reports",), "first")
    volumes = [{"name": path[5:], "hostPath": {"path": path}} for path in ("/opt/reports", "/opt/elsewhere")]
    spec = {"schedule": "@daily", "jobTemplate": {"spec": {"template": {"spec": {"volumes": volumes}}}}}
    create(lab, {"apiVersion": "batch/v1", "kind": "CronJob", "metadata": {"name": "report"}, "spec": spec})

    refused = homelab("delete-vm", "pve3", str(vm_on(lab, "pve3")[0]), "--yes")
    succeeds(homelab, "--replace", NAME)

    assert refused.exit_code != 0
    assert "lost: host path /opt/reports (CronJob default/report)" in refused.text
    assert "/opt/elsewhere" not in refused.text
    assert (moved(lab), read(lab, "/opt/reports/state")) == ({"/opt/reports"}, "first")


def test_unpinned_pod_blocks_the_rebuild_only_for_its_data(lab: Lab, homelab: Homelab) -> None:
    create_paths_that_are_not_data(lab, NAME)
    write_state(lab, NAME, ("/etc/pihole",), "first")
    pod = a_replica("app")
    paths = ("/etc/pihole", "/srv/real.yaml", *NOT_DATA)
    pod["spec"]["volumes"] = [{"name": f"v{number}", "hostPath": {"path": path}} for number, path in enumerate(paths)]
    create(lab, pod)

    run = homelab("--replace", NAME, **ONLY_PVE3)

    assert (run.exit_code, "nodeSelector" in run.err) == (3, True), run.text
    assert [path for path in paths if f"host path {path} " in run.err] == ["/etc/pihole"]


def test_failed_move_is_undone_and_k3s_keeps_running(lab: Lab, homelab: Homelab) -> None:
    paths = ("/opt/a", "/srv/b")
    write_state(lab, NAME, paths, "first")
    add_pod(lab, *paths)
    # systemd has to mount this before the source of /srv/b, and cannot.
    lab.shell(NAME, f"echo 'UUID=0123 {DATA}/srv ext4 nofail,x-systemd.device-timeout=1s' >> /etc/fstab")
    before = read(lab, "/etc/fstab")

    run = homelab("--replace", NAME, **ONLY_PVE3)

    assert (run.exit_code, "cannot move the k3s data" in run.err) == (3, True), run.text
    assert (read(lab, "/etc/fstab"), " /opt/a " in read(lab, "/proc/mounts")) == (before, False)
    assert states(lab, NAME, paths) == {"first"}
    lab.wait_until(lambda: NAME in ready_members(lab))


def test_entry_that_hides_a_share_is_removed_from_the_old_and_new_os(lab: Lab, homelab: Homelab) -> None:
    path = "/mnt/media/films"
    lab.shell(NAME, f"echo '{host_path_line(path)}' >> /etc/fstab; systemctl daemon-reload; systemctl start {path}")
    lab.shell(NAME, f"echo kept > {path}/state; echo 'nas:/media /mnt/media nfs noauto 0 0' >> /etc/fstab")

    text = succeeds(homelab, "--replace", NAME)

    assert f"Files written there are in {DATA}{path}" in text, text
    assert (path in read(lab, "/etc/fstab"), read(lab, f"{DATA}{path}/state")) == (False, "kept")
    succeeds(homelab, "undo", NAME, "--yes")
    assert path not in read(lab, "/etc/fstab") + read(lab, "/proc/mounts")


def test_only_server_moves_the_saved_host_paths_and_unpackaged_top_level_directories(
    lab: Lab, homelab: Homelab
) -> None:
    lab.reset("self-founded", servers=1)
    data = ("/var/lib/grafana", "/médias", "/opt/app")
    write_state(lab, SERVER, (*data, "/etc/unused", "/root/.cache"), "first")
    create_paths_that_are_not_data(lab, SERVER)
    assert homelab().exit_code == 0
    saved = quote(json.dumps(["/var/lib/grafana/", "/", "/etc", "/var/log", *NOT_DATA]))
    lab.shell(SERVER, f"mkdir -p {DATA}/belongings; echo {saved} > {DATA}/belongings/pod-mounts.json; sync")
    lab.power_off(100)

    run = homelab()

    assert run.exit_code == 0, run.text
    assert (moved(lab, SERVER), states(lab, SERVER, data)) == ({*data, "/srv"}, {"first"})

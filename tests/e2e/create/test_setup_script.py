"""VM_SETUP_SCRIPT runs once on every new OS before k3s, and an OS on which it fails is not used."""

from __future__ import annotations

import json
import os
import shutil
import subprocess
from pathlib import Path

import pytest

from pvelab.lab import Lab
from support.scenarios.harness import Homelab
from support.scenarios.interruptions import killed_at_command
from support.scenarios.saved_home import FIRST, SavedHome
from support.scenarios.world import NAME, ONLY_PVE3, ready_members

MARKER = "/var/lib/homelab/provisioned"
REGISTRIES = "/etc/rancher/k3s/registries.yaml"
RUNS = "/root/runs"


def write_script(path: Path, *lines: str) -> str:
    path.write_text("".join(f"{line}\n" for line in lines))
    return str(path)


def runs(lab: Lab) -> list[str]:
    return lab.shell(NAME, f"cat {RUNS} 2>/dev/null || true").split()


def outdated(homelab: Homelab, **settings: str | None) -> list[dict[str, object]]:
    return json.loads(homelab("status", "--json", **settings).out)["newer"]["setup_scripts"]


@pytest.mark.real_guests
def test_scripts_run_before_k3s_and_a_failing_one_rolls_a_rebuild_back(
    lab: Lab, homelab: Homelab, tmp_path: Path
) -> None:
    common = tmp_path / "common.sh"
    common_lines = [
        "#!/bin/sh",
        f"whoami >>{RUNS}",
        f"cat >>{RUNS}",
        "ls /var/lib/dpkg/info/nfs-common.list || exit 8",
        f"ls {MARKER} && exit 9",
        "systemctl is-active k3s-agent && exit 10",
        "echo common part done",
    ]
    common.write_bytes("\r\n".join(common_lines).encode("utf-16"))
    own = tmp_path / "own script.sh"
    settings = {
        "VM_SETUP_SCRIPT": str(common),
        "VM_SETUP_SCRIPT_3": write_script(own, f"echo v1 >>{RUNS}"),
        **ONLY_PVE3,
    }

    created = homelab("-v", **settings)

    assert created.exit_code == 0, created.text
    assert runs(lab) == ["root", "v1"]
    assert f"{NAME}: setup script: common part done" in created.err
    assert lab.shell(NAME, "find /var/lib/homelab/setup -name script") == ""
    assert outdated(homelab, **settings) == []

    write_script(own, f"echo v2 >>{RUNS}", "echo no such tailnet", "exit 7")
    failed = homelab("--replace", NAME, **settings)

    assert failed.exit_code == 3, failed.text
    assert "failed with exit code 7: its output ends with: no such tailnet" in failed.out
    assert "now mounts its data disk by UUID" not in failed.text
    assert runs(lab) == ["root", "v1"]
    assert NAME in ready_members(lab)
    assert outdated(homelab, **settings) == [{"vm": NAME, "has_run": True}]

    write_script(own, f"echo v3 >>{RUNS}")
    renewed = homelab("renew", NAME, **settings)

    assert renewed.exit_code == 0, renewed.text
    assert runs(lab) == ["root", "v3"]
    assert "changes made by the earlier setup script" in renewed.text
    assert outdated(homelab, **settings) == []

    assert homelab("undo", NAME, "--yes", **settings).exit_code == 0
    assert runs(lab) == ["root", "v1"]
    assert f"{NAME} yet: change the setup script from an older version" in homelab("status", **settings).out


def test_rebuild_with_an_unchanged_script_reports_no_lost_changes(homelab: Homelab, tmp_path: Path) -> None:
    settings = {"VM_SETUP_SCRIPT": write_script(tmp_path / "setup.sh", "echo v1"), **ONLY_PVE3}
    assert homelab(**settings).exit_code == 0

    rebuilt = homelab("--replace", NAME, **settings)

    assert rebuilt.exit_code == 0, rebuilt.text
    assert "not kept" not in rebuilt.text


def test_no_cluster_is_created_on_a_vm_whose_script_failed_until_the_script_is_fixed(
    lab: Lab, homelab: Homelab, tmp_path: Path
) -> None:
    lab.reset("bare")
    script = tmp_path / "setup.sh"
    settings = {"VM_SETUP_SCRIPT": write_script(script, "exit 1"), "K3S_EXISTING_NODE_IP": None, **ONLY_PVE3}

    failed = homelab("create-cluster", **settings)

    assert failed.exit_code != 0
    assert "failed with exit code 1: it printed nothing" in failed.out
    assert lab.shell(NAME, f"ls /usr/local/bin/k3s {MARKER} 2>/dev/null || true") == ""

    write_script(script, f"echo fixed >>{RUNS}")
    fixed = homelab("create-cluster", **settings)

    assert fixed.exit_code == 0, fixed.text
    assert runs(lab) == ["fixed"]


def test_missing_script_blocks_only_a_new_os_that_uses_it(homelab: Homelab, tmp_path: Path) -> None:
    settings = {"VM_SETUP_SCRIPT_3": str(tmp_path / "missing.sh"), "NODE_ENABLED_1": "0"}

    plan = json.loads(homelab("plan", "--json", **settings).out)

    actions = {node["node"]: node["action"] for node in plan["nodes"]}
    assert (actions["pve2"], actions["pve3"]) == ("create", "nothing")

    settings |= ONLY_PVE3
    assert homelab("--skip-setup-script", **settings).exit_code == 0
    assert homelab(**settings).exit_code == 0
    refused = homelab("--replace", NAME, **settings)
    assert refused.exit_code == 3
    assert "missing.sh cannot be used: the file cannot be read (No such file or directory)" in refused.text
    skipped = homelab("renew", NAME, "--skip-setup-script", **settings)
    assert skipped.exit_code == 0, skipped.text
    assert f"{NAME}: the setup script was skipped" in skipped.err


def test_script_of_a_killed_run_is_awaited_and_not_started_again(lab: Lab, homelab: Homelab, tmp_path: Path) -> None:
    script = write_script(tmp_path / "setup.sh", f"echo begin >>{RUNS}", "sleep 20", f"echo end >>{RUNS}")
    with killed_at_command("tail -c"):
        homelab(VM_SETUP_SCRIPT=script, **ONLY_PVE3)

    run = homelab(VM_SETUP_SCRIPT=script, **ONLY_PVE3)

    assert run.exit_code == 0, run.text
    assert runs(lab) == ["begin", "end"]
    assert NAME in ready_members(lab)
    assert "waiting for the setup script that an earlier run started" in run.steps


def test_script_that_exceeds_the_time_limit_keeps_the_vm_from_joining(
    lab: Lab, homelab: Homelab, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("homelab.guest.new_os.script_runner.TIME_LIMIT_S", 2)
    script = write_script(tmp_path / "setup.sh", "sleep 86400")

    run = homelab(VM_SETUP_SCRIPT=script, **ONLY_PVE3)

    assert run.exit_code == 3, run.text
    assert "setup.sh timed out" in run.out
    assert lab.shell(NAME, "systemctl is-active homelab-setup || true") == "inactive\n"
    assert NAME not in ready_members(lab)


def test_os_on_which_version_1_8_1_restored_k3s_first_gets_its_script_but_no_marker_after_a_reboot(
    lab: Lab, homelab: Homelab, tmp_path: Path
) -> None:
    lab.reset("healthy", without="pve1+pve2")
    script = write_script(tmp_path / "setup.sh", f"echo late >>{RUNS}")
    with killed_at_command("systemctl start --no-block k3s"):
        homelab("--replace", NAME, **ONLY_PVE3)
    lab.shell(NAME, f"rm -r {MARKER} /var/lib/homelab/setup")
    lab.shell("pve3", "qm stop 100; qm start 100; sleep 60")

    run = homelab(VM_SETUP_SCRIPT=script, **ONLY_PVE3)

    assert run.exit_code == 0, run.text
    assert runs(lab) == ["late"]
    assert lab.shell(NAME, f"ls {MARKER} 2>/dev/null || true") == ""


def test_restore_uses_the_copy_in_the_backup_and_shows_how_to_extract_it(
    lab: Lab, homelab: Homelab, tmp_path: Path
) -> None:
    lab.reset("bare")
    script = tmp_path / "my scripts" / "setup.sh"
    script.parent.mkdir()
    settings = {"NODE_ENABLED_2": "0", "NODE_ENABLED_3": "0"}
    line = f"echo saved >>{RUNS}; mkdir -p /etc/rancher/k3s; echo '# script' >{REGISTRIES}"
    home = SavedHome(lab, homelab, VM_SETUP_SCRIPT=write_script(script, line), **settings)
    assert home("create-cluster").exit_code == 0
    lab.shell(FIRST, f"echo '# mine' >{REGISTRIES}")
    home.save()
    shutil.rmtree(script.parent)
    assert "VM_SETUP_SCRIPT (the setup script" in home("backup", "--dry-run").out
    lab.fault("burnt-down")

    run = home.restore()

    assert run.exit_code == 0, run.text
    assert lab.shell(FIRST, f"cat {RUNS}") == "saved\n"
    assert lab.shell(FIRST, f"cat {REGISTRIES} /var/lib/homelab/setup/files{REGISTRIES}") == "# mine\n# script\n"
    assert f"uses the saved version of {REGISTRIES}" in run.text
    extract = run.err.partition("To extract it, run:\n")[2].splitlines()[0].strip()
    subprocess.run(["sh", "-c", extract], check=True, env={"HOME": str(homelab.home), "PATH": os.environ["PATH"]})
    assert script.read_text() == f"{line}\n"


@pytest.mark.skipif("not config.getoption('--real-guests')")
def test_script_may_install_packages_cut_the_connection_and_leave_processes_behind(
    lab: Lab, homelab: Homelab, tmp_path: Path
) -> None:
    script = write_script(
        tmp_path / "setup.sh",
        "set -euo pipefail",
        "[[ $HOME == /root && $PWD == /root ]]",
        "if read -r answer; then exit 1; fi",
        "apt-config dump | grep 'DPkg::Lock::Timeout \"600\"'",
        "apt-get install -y --reinstall nfs-common",
        "sleep 4321 &",
        "sleep 1",
        "loginctl terminate-user ubuntu",
        "systemctl restart ssh",
        "echo still running",
    )

    run = homelab("-v", VM_SETUP_SCRIPT=script, **ONLY_PVE3)

    assert run.exit_code == 0, run.text
    assert run.err.count("setup script: still running") == 1
    assert lab.shell(NAME, "pgrep -x sleep -a | grep 4321 || true") == ""
    assert lab.shell(NAME, f"ls {MARKER}; stat -c %a /var/lib/homelab/setup/*/").split() == [MARKER, "700"]

"""Output for terminals, pipes and programs, and what must never appear in it."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import pytest

from pvelab.lab import Lab
from support.scenarios.harness import Homelab, over_api_and_ssh
from support.scenarios.shell import Shell
from support.scenarios.world import ALL_MEMBERS, before, nodes_with_running_vm, ready_members, vm_on

PROJECT = Path(__file__).parents[3]

# --- for programs ------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("seed", "settings", "words", "exit_code"),
    [
        ("healthy", {}, (), 0),
        ("stopped", {}, ("--dry-run",), 0),
        ("healthy", {"CPU_RATIO_2": "lots"}, (), 3),
        ("unknown", {}, (), 3),
    ],
    ids=["healthy", "dry-run", "dropped", "unknown"],
)
def test_stdout_has_only_json_which_includes_the_exit_code(
    lab: Lab, homelab: Homelab, via: str, seed: str, settings: dict[str, str], words: tuple[str, ...], exit_code: int
) -> None:
    lab.reset(seed)

    run = homelab("--json", "--via", via, *words, **settings)

    told = json.loads(run.out)
    assert run.exit_code == told["exit_code"] == exit_code, run.text
    assert told["dry_run"] is ("--dry-run" in words)
    assert {node["node"]: node["running"] for node in told["nodes"]}["pve1"] is True
    failed = [outcome for outcome in told["outcomes"] if outcome["status"] == "failed"]
    assert bool(failed) is (exit_code == 3)
    assert all(outcome["cure"] for outcome in failed)


# --- for cron ----------------------------------------------------------------------------------------------------


@pytest.mark.core
def test_quiet_prints_nothing_when_everything_is_healthy(lab: Lab, homelab: Homelab, via: str) -> None:
    lab.reset("healthy")

    run = homelab("--quiet", "--via", via)

    assert (run.exit_code, run.text) == (0, "")


def test_quiet_run_reports_problems(lab: Lab, homelab: Homelab, via: str) -> None:
    lab.reset("unknown")

    run = homelab("--quiet", "--via", via)

    assert run.exit_code == 3
    assert "io-error" in run.out
    assert "\nerror: VM k3s-vm-pve3 (vmid=102) is left unchanged: " in f"\n{run.err}"


def test_quiet_repair_prints_no_progress(lab: Lab, homelab: Homelab, via: str) -> None:
    lab.reset("healthy")
    lab.shell("pve3", "qm shutdown 102")  # what went off at once has left changes in /home, which is a warning

    run = homelab("--quiet", "--via", via)

    assert (run.exit_code, run.text) == (0, "")
    assert ready_members(lab) == ALL_MEMBERS


# --- for a person ------------------------------------------------------------------------------------------------


@over_api_and_ssh
def test_verbose_shows_requests(lab: Lab, homelab: Homelab, via: str) -> None:
    lab.reset("healthy")

    run = homelab("-v", "--via", via)

    assert run.exit_code == 0
    assert "/cluster/resources" in run.err
    assert "/cluster/resources" not in run.out
    assert "/cluster/resources" not in homelab("--via", via).text


@pytest.mark.parametrize("seed", ["stopped", "paused"])
def test_dry_run_shows_the_rebuild_and_changes_nothing(lab: Lab, homelab: Homelab, via: str, seed: str) -> None:
    lab.reset(seed)
    there = lab.snapshot()

    run = homelab("--dry-run", "--via", via)

    assert run.exit_code == 0, run.text
    assert f"k3s-vm-pve3  rebuild  VM is {seed}" in run.out
    assert "Nothing was changed." in run.out
    assert lab.snapshot() == there
    assert lab.writes == []


def test_node_with_invalid_keys_is_skipped_and_the_others_are_finished(lab: Lab, homelab: Homelab, via: str) -> None:
    run = homelab("--via", via, CPU_RATIO_2="lots", K3S_EXISTING_NODE_IP=None)

    assert run.exit_code == 3, run.text
    assert nodes_with_running_vm(lab) == ["pve1", "pve3"]
    assert "CPU_RATIO_2='lots' cannot be used" in run.err
    assert "Set CPU_RATIO_2 to" in run.err
    assert not [request for request in lab.writes if request.node == "pve2"]


def test_gap_in_node_numbers_is_accepted_and_later_nodes_are_processed(lab: Lab, homelab: Homelab, via: str) -> None:
    lab.reset("healthy")

    run = homelab("--via", via, **{key: None for key in lab.env if key.endswith("_2")})

    assert run.exit_code == 0, run.text
    assert run.out.count("is healthy, skipping.") == 2
    assert run.err == ""


@pytest.mark.parametrize("words", [("--nonsense",), ("-v", "--quiet"), ("--via", "pigeon"), ("pve1",)])
def test_wrong_usage_is_exit_code_2_and_contacts_nothing(lab: Lab, homelab: Homelab, words: tuple[str, ...]) -> None:
    run = homelab(*words)

    assert run.exit_code == 2
    assert run.out == ""
    assert "usage: " in run.err
    assert lab.requests == []


def test_help_exits_with_zero(homelab: Homelab) -> None:
    assert homelab("--help").exit_code == 0


# --- interrupted -------------------------------------------------------------------------------------------------


def test_interrupt_during_inspection_exits_with_130(lab: Lab, homelab: Homelab) -> None:
    lab.reset("stopped")
    before(lab, "GET /cluster/resources", lambda: os.kill(os.getpid(), signal.SIGINT))

    run = homelab("--json", "--via", "api")

    assert run.exit_code == json.loads(run.out)["exit_code"] == 130
    assert "interrupted\n  Run the same command again to resume." in run.err
    assert lab.writes == []


@pytest.mark.parametrize(
    ("answer", "code", "said"), [(KeyboardInterrupt, 130, "interrupted"), (EOFError, 1, "Nothing was deleted.")]
)
def test_quitting_at_the_prompt_deletes_nothing(
    lab: Lab, homelab: Homelab, answer: type[BaseException], code: int, said: str
) -> None:
    lab.reset("healthy")

    def leave(_question: str) -> str:
        raise answer

    run = homelab.delete("pve3", "102", ask=leave)

    assert run.exit_code == code
    assert said in run.text
    assert lab.writes == []


# --- what nobody sees --------------------------------------------------------------------------------------------


WRONG_TOKEN = "root@pam!lab=00000000-cana-ry00-0000-000000000000"


def nothing(_lab: Lab) -> None:
    """Inject no fault."""


def crash(lab: Lab) -> None:
    lab.fault("join-fails", how="k3s-crash", vm="k3s-vm-pve3")


def rotated(lab: Lab) -> None:
    lab.fault("server-token", how="rotated")


def server_password(lab: Lab) -> str:
    """Return the password with which servers join the cluster."""
    return lab.shell("k3s-server", "cat /var/lib/rancher/k3s/server/token").strip().rpartition(":")[2]


@pytest.mark.parametrize(
    ("via", "happens", "settings", "exit_code"),
    [
        ("api", nothing, {}, 0),
        ("ssh", nothing, {}, 0),
        ("api", crash, {}, 3),
        ("ssh", rotated, {"K3S_ROLE_3": "server"}, 3),
        ("api", nothing, {"K3S_ARTIFACT_URL": "http://127.0.0.1:9/nothing"}, 3),
        ("api", nothing, {"API_TOKEN": WRONG_TOKEN}, 1),
        ("ssh", nothing, {"API_TOKEN": WRONG_TOKEN, "K3S_EXISTING_NODE_IP": ""}, 0),
    ],
    ids=["api", "ssh", "crash", "rotated", "no-release", "wrong-token", "unused-token"],
)
def test_no_secret_is_ever_shown_nor_appears_in_an_argument(
    lab: Lab, homelab: Homelab, via: str, happens: Callable[[Lab], None], settings: dict[str, str], exit_code: int
) -> None:
    settings = {"CLOUD_PASSWORD": "canary pass#1", **settings}
    secrets = {
        "API token": lab.env["API_TOKEN"].partition("=")[2],
        "wrong token": "cana-ry00",
        "password": settings["CLOUD_PASSWORD"],
        "join token": server_password(lab),
    }
    happens(lab)

    run = homelab("-v", "--via", via, NODE_ENABLED_1="0", NODE_ENABLED_2="0", **settings)

    assert run.exit_code == exit_code, run.text
    typed = "\n".join(f"{request.what} {request.argv}" for request in lab.requests)
    assert [name for name, secret in secrets.items() if secret in run.text or secret in typed] == []
    assert "canary" not in run.text


def test_join_token_is_stored_in_a_file_that_only_root_reads(lab: Lab, homelab: Homelab, via: str) -> None:
    lab.reset("unjoined")
    homelab("--via", via, NODE_ENABLED_1="0", NODE_ENABLED_2="0", K3S_ROLE_3="server")

    name = "k3s-vm-pve3"
    token = server_password(lab)
    assert token in lab.shell(name, "cat /etc/rancher/k3s/config.yaml")
    assert lab.shell(name, "stat -c '%a %U' /etc/rancher/k3s/config.yaml") == "600 root\n"
    assert token not in lab.shell(name, "cat /etc/systemd/system/k3s.service /etc/systemd/system/*.env")


def test_module_run_as_a_program_ends_with_the_exit_code(tmp_path: Path) -> None:
    environment = {"HOME": str(tmp_path), "PATH": "/usr/bin:/bin", "PYTHONPATH": str(PROJECT / "src")}

    run = subprocess.run([sys.executable, "-m", "homelab.main", "--nonsense"], env=environment, check=False, timeout=60)

    assert run.returncode == 2


# --- as real processes, in real time -----------------------------------------------------------------------------


def test_commands_do_their_work_as_processes(tmp_path: Path) -> None:
    with Lab(folder=tmp_path / "lab") as lab:
        lab.reset("healthy")
        shell = Shell(lab, tmp_path)

        well = shell(*shell.main)
        assert (well.exit_code, well.err) == (0, "")
        assert well.out.count("is healthy, skipping.") == 3

        deleted = shell(*shell.delete, "pve3", "102", "--yes")
        assert deleted.exit_code == 0, deleted.text
        assert 102 not in lab.snapshot()["vms"]

        interrupted = shell.start(shell.main)
        lab.wait_until(lambda: 102 in lab.snapshot()["vms"], timeout_s=3000)
        interrupted.send_signal(signal.SIGINT)
        _, err = interrupted.communicate(timeout=30)
        assert interrupted.returncode == 130, err
        assert "Traceback" not in err

        again = shell(*shell.main)
        assert again.exit_code == 0, again.text
        assert vm_on(lab, "pve3")[1]["status"] == "running"
        assert ready_members(lab) == ALL_MEMBERS


def test_terminal_gets_colours(tmp_path: Path) -> None:
    with Lab(folder=tmp_path / "lab") as lab:
        lab.reset("healthy")
        shell = Shell(lab, tmp_path)
        shell.environment["TERM"] = "xterm"
        ours, theirs = os.openpty()
        process = shell.start(shell.main, theirs, theirs)
        os.close(theirs)
        shown = b""
        try:
            while chunk := os.read(ours, 65536):
                shown += chunk
        except OSError:
            """Linux tells the end of the other side so."""
        finally:
            os.close(ours)
        assert process.communicate(timeout=30)[1] == ""
        assert process.returncode == 0
    assert shown.decode().count("is healthy, skipping.") == 3
    assert "\x1b[32mok" in shown.decode()


@pytest.mark.parametrize("command", ["main", "delete"])
def test_help_needs_neither_configuration_nor_network(tmp_path: Path, command: str) -> None:
    words = {"main": ["-m", "homelab.main"], "delete": [str(PROJECT / "scripts" / "delete_vm.py")]}[command]
    environment = {"HOME": str(tmp_path), "PATH": "/usr/bin:/bin", "PYTHONPATH": str(PROJECT / "src")}

    run = subprocess.run(
        [sys.executable, *words, "--help"],
        env=environment, cwd=tmp_path, capture_output=True, text=True, timeout=30, check=False,
    )  # fmt: skip

    assert (run.returncode, run.stderr) == (0, "")
    assert "exit codes" in run.stdout


def test_password_equal_to_the_user_name_gets_a_warning_and_does_not_mask_the_name(lab: Lab, homelab: Homelab) -> None:
    lab.reset("healthy")

    run = homelab("--dry-run", CLOUD_PASSWORD="ubuntu", VM_SSH_PORT="1", KUBECONFIG=None)

    assert "warning: CLOUD_PASSWORD is the same as CLOUD_USER, so it is easy to guess" in run.err
    assert "SSH to ubuntu@" in run.text

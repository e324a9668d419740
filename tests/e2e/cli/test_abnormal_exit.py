"""A run that ends abnormally still gives its report, an exit code and a short message."""

import json
import signal
import sys

import pytest

from pvelab.lab import Action
from support.scenarios.shell import Shell
from support.scenarios.world import before

HEALTHY = "3 of 3 VMs running; 0 changed, 0 failed."
LOST = "warning: cannot write to standard output (No space left on device); continuing on stderr"
SOON_S = 15.0
"""Real seconds on a busy machine; a node that hangs is given up after 30 s and more."""


@pytest.fixture
def shell(lab, tmp_path):
    lab.reset("healthy")
    return Shell(lab, tmp_path)


def through_sh(shell, line, *words):
    """Run a line of bash in which `"$@"` is the command."""
    return shell("bash", "-c", line, "bash", *shell.main, *words)


# --- nobody reads it ---------------------------------------------------------------------------------------------


def test_report_goes_to_stderr_when_the_disk_is_full(shell):
    run = through_sh(shell, '"$@" > /dev/full')
    as_json = through_sh(shell, '"$@" > /dev/full', "--json")

    assert (run.exit_code, as_json.exit_code) == (0, 0)
    first, *report = run.err.splitlines()
    assert first == LOST
    assert report[-1] == f"Done: {HEALTHY}"
    assert json.loads(as_json.err.removeprefix(LOST))["exit_code"] == 0


@pytest.mark.parametrize(
    "line", ['"$@" >&-', '"$@" >&- 2>&-', '"$@" > /dev/full 2> /dev/full', '"$@" | true; exit ${PIPESTATUS[0]}']
)
def test_run_with_discarded_output_succeeds_silently(shell, line):
    run = through_sh(shell, line)

    assert (run.exit_code, run.text) == (0, "")


def test_deleted_working_directory_does_not_affect_a_run(shell):
    (shell.home / ".config" / "homelab").mkdir(parents=True)
    (shell.home / "lab.env").rename(shell.home / ".config" / "homelab" / ".env")
    gone = 'mkdir gone && cd gone && rmdir ../gone && exec "$@"'

    run = shell("sh", "-c", gone, "sh", sys.executable, "-m", "homelab.main")

    assert (run.exit_code, run.err) == (0, "")
    assert run.out.endswith(f"{HEALTHY}\n")


# --- nothing can be stored ---------------------------------------------------------------------------------------


def test_run_that_cannot_store_the_cluster_state_still_reports(lab, homelab):
    lab.reset("healthy")
    assert homelab().exit_code == 0
    (homelab.state_folder() / "k3s.json").unlink()
    (homelab.state_folder() / ".k3s.json.new").mkdir()

    run = homelab()

    assert run.exit_code == 0, run.text
    assert HEALTHY in run.out
    assert run.err.count("warning: ") == 1
    assert "the addresses of the k3s servers could not be saved: the state directory cannot be used" in run.err


# --- Ctrl-C ------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("loaded", ["argparse", "homelab.report"])
def test_ctrl_c_during_startup_exits_with_a_short_message(shell, loaded):
    python, *words = shell.main
    process = shell.start([python, "-X", "importtime", *words])
    seen = ""
    while not seen.endswith(f" {loaded}\n"):
        seen = process.stderr.readline()
        assert seen, "it has ended before"

    process.send_signal(signal.SIGINT)

    out, err = process.communicate(timeout=SOON_S)
    said = [line for line in err.splitlines() if not line.startswith("import time:")]
    assert (process.returncode, out, said) == (130, "", ["warning: interrupted; run the command again to resume"])


def test_ctrl_c_while_inspecting_a_hung_node_exits_at_once(lab, shell):
    running = []

    def hang(arrival):
        if arrival.machine == "pve2":
            running[0].send_signal(signal.SIGINT)
            return Action("hang")
        return None

    lab.on_request(hang)
    running.append(process := shell.start([*shell.main, "--json"]))

    out, err = process.communicate(timeout=SOON_S)
    assert process.returncode == json.loads(out)["exit_code"] == 130
    assert err == "warning: interrupted\n  Run the same command again to resume.\n"


def test_second_ctrl_c_while_a_node_hangs_ends_the_run_with_its_report(lab, tmp_path):
    lab.reset("fresh")
    shell = Shell(lab, tmp_path)
    running = []
    lab.on_request(lambda arrival: Action("hang") if "download-url" in arrival.path else None)
    before(lab, r"POST .*/download-url", lambda: running[0].send_signal(signal.SIGINT))
    running.append(process := shell.start([*shell.main, "--node", "pve3"]))
    while "press Ctrl-C again to quit now" not in (line := process.stderr.readline()):
        assert line, "it has ended before"
    process.send_signal(signal.SIGINT)

    out, err = process.communicate(timeout=SOON_S)

    assert process.returncode == 130
    assert err.startswith("Creating k3s-vm-pve3: interrupted (")
    assert err.splitlines()[1:-1] == ["", "Interrupted. To see what is down and how to resume, run:"]
    assert (err.endswith(" status\n"), out) == (True, "")


def test_run_that_exited_normally_does_not_count_as_interrupted(lab, homelab):
    lab.reset("unjoined")
    lab.fault("join-fails", how="k3s-crash")
    first, second = homelab("--node", "pve3"), homelab("--node", "pve3")

    assert (first.exit_code, second.exit_code) == (3, 3)
    assert "interrupted" not in second.text

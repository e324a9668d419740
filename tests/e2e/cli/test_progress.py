"""A run shows what it is doing and for how long, and leaves one line for each phase."""

import re

import pytest

from support.scenarios.world import NO_JOIN, ONLY_PVE3, ready_members

NAMED = {"TERM": "xterm-256color"}
WAITING = "waiting for the VM to get an address"
STUCK = {**ONLY_PVE3, "VM_START_TIMEOUT": "200"}
"""Makes the run wait more than three minutes for a VM that never responds."""


def lines_of(node, frame):
    """Return the lines of the live area that belong to this node."""
    return [line for line in frame if line.startswith(f"  {node} ")]


# --- on a terminal -----------------------------------------------------------------------------------------------


def test_each_node_has_one_line_with_its_step_and_only_the_phase_stays(lab, homelab):
    run, screen = homelab.watched(environment=NAMED, NODE_ENABLED_1="0")

    assert run.exit_code == 0, run.text
    assert len(ready_members(lab)) == 3
    frames = screen.frames
    assert {len(lines_of(node, frame)) for node in ("pve2", "pve3") for frame in frames} == {0, 1}
    steps = {line.split("  ")[2] for frame in frames for line in lines_of("pve3", frame)}
    assert {
        "creating VM k3s-vm-pve3 with 1 core and 4 GiB",
        WAITING,
        "waiting for the k3s node to become Ready",
    } <= steps
    assert re.search(r"Created 2 VMs\S* +\S*\d+[ms]", screen.text)
    assert not any("waiting" in line for line in frames[-1])


def test_line_shows_the_time_of_its_step_and_fits_the_terminal(lab, homelab):
    lab.fault("stuck-boot")

    _, screen = homelab.watched(environment=NAMED, columns=34, **STUCK)

    times = {line.split()[0] for frame in screen.frames for line in frame if " of at most " in line}
    assert {time for time in times if not time.endswith("s")} == {"1m", "2m", "3m"}
    lines = [line for frame in screen.frames for line in lines_of("pve3", frame)]
    assert max(map(len, lines)) == 33
    assert any(line.endswith("...") for line in lines)


def test_no_color_disables_only_colours(homelab):
    run, screen = homelab.watched(environment={**NAMED, "NO_COLOR": "1"}, **ONLY_PVE3, **NO_JOIN)

    assert any(lines_of("pve3", frame) for frame in screen.frames)
    assert not re.search(r"\x1b\[[\d;]*m", run.text)


@pytest.mark.parametrize("environment", [{}, {"TERM": "dumb"}])
def test_terminal_that_cannot_go_back_gets_plain_lines(homelab, environment):
    run, _ = homelab.watched(environment=environment, **ONLY_PVE3, **NO_JOIN)

    assert run.exit_code == 0, run.text
    assert "\x1b" not in run.err
    assert "Creating k3s-vm-pve3...\n" in run.err and "Created k3s-vm-pve3 (" in run.err


# --- in a pipe or a log ------------------------------------------------------------------------------------------


def test_pipe_gets_a_reminder_each_minute_and_then_the_failed_phase(lab, homelab):
    lab.fault("stuck-boot")

    run = homelab(**STUCK)

    assert run.err.count(f"pve3: {WAITING} (") == 3
    assert "Creating k3s-vm-pve3: failed (3m" in run.err
    assert "Created" not in run.text


@pytest.mark.parametrize("words", [("--cron",), ("--quiet",), ("--json",)])
def test_output_for_programs_has_no_reminders(lab, homelab, words):
    lab.fault("stuck-boot")

    run = homelab(*words, **STUCK)

    assert run.exit_code == 3, run.text
    assert "so far" not in run.text

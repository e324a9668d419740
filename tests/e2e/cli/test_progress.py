"""A run always shows its current step and how long that step has taken."""

import re

import pytest

from support.scenarios.world import NO_JOIN, ONLY_PVE3, ready_members

NAMED = {"TERM": "xterm-256color"}
WAITING = "waiting for SSH"
STUCK = {**ONLY_PVE3, "VM_START_TIMEOUT": "200"}
"""A VM is waited for, in vain, for more than three minutes."""


def lines_of(node, frame):
    """The lines that are drawn in place begin with a name; those that stay have a colon after it."""
    return [line for line in frame if line.startswith(f"{node} ")]


# --- on a terminal -----------------------------------------------------------------------------------------------


def test_each_node_has_one_line_with_its_step_and_finished_steps_stay(lab, homelab):
    run, screen = homelab.watched(environment=NAMED, NODE_ENABLED_1="0")

    assert run.exit_code == 0, run.text
    assert len(ready_members(lab)) == 3
    frames = screen.frames
    assert {len(lines_of(node, frame)) for node in ("pve2", "pve3") for frame in frames} == {0, 1}
    steps = {re.sub(r" +(\d+[ms] )+", "", line) for frame in frames for line in lines_of("pve3", frame)}
    assert {
        f"pve3 {step}"
        for step in (
            "creating VM k3s-vm-pve3 with 1 core and 4096 MiB",
            WAITING,
            "waiting for the k3s node to become Ready",
        )
    } <= steps
    assert not any(lines_of(node, frames[-1]) for node in ("pve2", "pve3"))
    assert re.search(rf"^pve3: {WAITING} \(\d+[ms].*\)$", screen.text.replace("\x1b[J", "\n"), re.MULTILINE)


def test_line_shows_the_time_of_its_step_and_fits_the_terminal(lab, homelab):
    lab.fault("stuck-boot")

    _, screen = homelab.watched(environment=NAMED, columns=34, **STUCK)

    times = {line.split()[1] for frame in screen.frames for line in lines_of("pve3", frame) if WAITING in line}
    assert {time for time in times if not time.endswith("s")} == {"1m", "2m", "3m"}
    lines = [line for frame in screen.frames for line in lines_of("pve3", frame)]
    assert max(map(len, lines)) == 33
    assert any(line.endswith("...") for line in lines)


def test_colours_alone_go_with_no_color(homelab):
    run, screen = homelab.watched(environment={**NAMED, "NO_COLOR": "1"}, **ONLY_PVE3, **NO_JOIN)

    assert any(lines_of("pve3", frame) for frame in screen.frames)
    assert not re.search(r"\x1b\[[\d;]*m", run.text)


@pytest.mark.parametrize("environment", [{}, {"TERM": "dumb"}])
def test_terminal_that_cannot_go_back_gets_a_line_for_each_step(homelab, environment):
    run, _ = homelab.watched(environment=environment, **ONLY_PVE3, **NO_JOIN)

    assert run.exit_code == 0, run.text
    assert "\x1b" not in run.err
    assert f"pve3: {WAITING}\n" in run.err


# --- in a pipe or a log ------------------------------------------------------------------------------------------


def test_in_a_log_each_step_has_a_line_and_each_minute_of_waiting_another(lab, homelab):
    lab.fault("stuck-boot")

    run = homelab(**STUCK)

    waited = [line for line in run.err.splitlines() if WAITING in line]
    assert waited == [f"pve3: {WAITING}", *(f"pve3: {WAITING}, {minutes}m so far" for minutes in (1, 2, 3))]


@pytest.mark.parametrize("words", [("--cron",), ("--quiet",), ("--json",)])
def test_output_for_programs_has_no_elapsed_time(lab, homelab, words):
    lab.fault("stuck-boot")

    run = homelab(*words, **STUCK)

    assert run.exit_code == 3, run.text
    assert "so far" not in run.text

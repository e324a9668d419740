"""A terminal shows the report and the errors together, so each failure is reported once."""

import sys

import pytest


@pytest.fixture
def screen_of(lab, homelab, monkeypatch):
    """Return the screen of a run whose stdout and stderr are the same terminal."""
    lab.reset("healthy")

    def run(*words, **settings):
        monkeypatch.setattr(sys.stdout, "isatty", lambda: True)
        monkeypatch.setattr(sys.stderr, "isatty", lambda: True)
        return homelab(*words, **settings)

    return run


@pytest.mark.parametrize("command", ["run", "plan"])
def test_failure_of_one_node_is_printed_once_with_reason_and_fix(screen_of, command):
    run = screen_of(command, CPU_RATIO_2="80%")

    assert run.exit_code == 3
    assert run.err.startswith("error: pve2: ")
    assert run.text.count("CPU_RATIO_2='80%'") == 1
    assert "such as 0.5" in run.err


def test_reason_that_several_nodes_share_appears_once_below_the_table(lab, screen_of):
    lab.reset("fresh")

    run = screen_of("plan", ISO_URL=lab.env["ISO_URL"].replace(".img", "-gone.img"))

    assert run.out.count("blocked") == 3
    assert run.text.count("error: ") == 1
    assert "error: pve1, pve2, pve3: " in run.err

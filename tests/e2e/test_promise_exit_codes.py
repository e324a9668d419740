"""An update of homelab changes no exit code, whatever it has to say about the things that an earlier release left.

The expected codes are those that version 1.17.1 returns in the same situation.
"""

import shutil

import pytest

COMMANDS = ("doctor", "doctor --json", "status", "plan", "--cron", "--yes")


@pytest.fixture
def left_behind(lab, homelab):
    """Healthy VMs with one disk each, and the dated copy of `.env` that `create-cluster` saved before version 1.18."""
    lab.reset("self-founded", disks=1)
    return shutil.copy(lab.write_env(homelab.home / "lab.env"), homelab.home / "lab.env.2026-11-03T18-20-41Z")


def test_healthy_cluster_of_an_earlier_release_keeps_its_exit_codes(homelab, left_behind):
    runs = {line: homelab(*line.split()) for line in COMMANDS}

    assert {line: run.exit_code for line, run in runs.items()} == dict.fromkeys(COMMANDS, 0)
    assert left_behind.name in runs["doctor"].text

"""The picture at the top of the README shows what homelab prints today. scripts/picture records it again."""

import os
import sys
from pathlib import Path

import pytest

from support.picture import COLUMNS, draw, final_lines, read_words
from support.scenarios.user_data import hourly_job
from support.terminal import terminal

PICTURE = Path(__file__).parents[3] / ".assets" / "repair.svg"
DESCRIPTION = (
    "A terminal in which homelab rebuilds a crashed VM, which is Ready again after about a minute. "
    "homelab status then shows three Ready VMs, a healthy cluster, and that self-repair is on."
)
ENV_FILE = ".config/homelab/.env"


def run_at_home(homelab, *words):
    variables = {"TERM": "xterm", "COLUMNS": str(COLUMNS), "HOMELAB_TYPED_AS": "homelab"}
    return homelab.without_file(variables | {"HOMELAB_ENV": str(homelab.home / ENV_FILE)}, *words)


def type_command(homelab, *words):
    """Run a command on a terminal, and return its prompt and what stays on the screen."""
    with pytest.MonkeyPatch.context() as patch, terminal("", patch, COLUMNS) as screen:
        patch.setattr(sys, "stdout", sys.stderr)
        run = run_at_home(homelab, *words)
    assert run.exit_code == 0, screen.text
    return [f"\x1b[1m{' '.join(('$ homelab', *words))}\x1b[0m", *final_lines(screen.text)]


def test_picture_has_the_words_of_a_repair_and_of_status(lab, homelab, shared_clock):
    lab.reset("self-founded", servers=3)
    (homelab.home / ENV_FILE).parent.mkdir(parents=True)
    lab.write_env(homelab.home / ENV_FILE)
    hourly_job(lab)
    shared_clock.advance(600)
    assert run_at_home(homelab, "--cron", "--every", "2").exit_code == 0
    lab.power_off(102)
    shared_clock.advance(45)

    comment = "\x1b[2m# k3s-vm-pve3 has crashed. A run gives it a new OS, and keeps its volumes.\x1b[0m"
    repair = type_command(homelab)
    shared_clock.advance(20)
    recorded = draw([comment, *repair, "", *type_command(homelab, "status")], DESCRIPTION)

    if os.environ.get("RECORD_PICTURE"):
        PICTURE.write_text(recorded, encoding="utf-8")
    assert read_words(PICTURE.read_text(encoding="utf-8")) == read_words(recorded), "run scripts/picture"

"""The picture at the top of the README shows what homelab prints today. scripts/picture records it again."""

import os
import sys
from pathlib import Path

import pytest

from pvelab.lab import HOURLY_JOB
from support.picture import COLUMNS, draw, final_lines, read_words
from support.scenarios.harness import Homelab
from support.terminal import terminal

PICTURE = Path(__file__).parents[3] / ".assets" / "repair.svg"
DESCRIPTION = (
    "A terminal in which a scheduled run of homelab rebuilds a VM that no longer boots. Its file is intact, "
    "and homelab status shows its new OS and three Ready VMs."
)
SCHEDULED_RUN = ("--cron", "--every", "2")
ENV_FILE = ".config/homelab/.env"
VOLUME = "/var/lib/rancher/k3s/storage/notes"


@pytest.fixture
def homelab(lab, shared_clock, tmp_path, capfd):
    """A runner that also captures the output of ssh."""
    return Homelab(lab, shared_clock, tmp_path, capfd)


def run_at_home(homelab, *words):
    variables = {"TERM": "xterm", "COLUMNS": str(COLUMNS), "HOMELAB_TYPED_AS": "homelab"}
    return homelab.without_file(variables | {"HOMELAB_ENV": str(homelab.home / ENV_FILE)}, *words)


def comment(text):
    return f"\x1b[2m# {text}\x1b[0m"


def type_command(homelab, *words):
    """Run a command on a terminal, and return its prompt and what stays on the screen."""
    with pytest.MonkeyPatch.context() as patch, terminal("", patch, COLUMNS) as screen:
        patch.setattr(sys, "stdout", sys.stderr)
        run = run_at_home(homelab, *words)
    assert run.exit_code == 0, screen.text
    return [f"\x1b[1m{' '.join(('$ homelab', *words))}\x1b[0m", *final_lines(screen.text), *run.out.splitlines()]


def cut_after(words, lines):
    """Return the lines up to the first one with these words."""
    return lines[: next(number for number, line in enumerate(lines, start=1) if words in line)]


def test_picture_has_the_words_of_a_scheduled_repair_and_of_status(lab, homelab, shared_clock):
    lab.reset("self-founded", servers=3)
    (homelab.home / ENV_FILE).parent.mkdir(parents=True)
    lab.write_env(homelab.home / ENV_FILE, K3S_SYSTEM_REPLICAS="all", K3S_VIP=lab.network.guest(200))
    assert run_at_home(homelab, "--yes").exit_code == 0
    shared_clock.advance(600)
    assert run_at_home(homelab, *SCHEDULED_RUN).exit_code == 0
    lab.shell("k3s-vm-pve3", f"mkdir -p {VOLUME} && echo irreplaceable > {VOLUME}/note.txt && sync")
    disk = lab.system_disk(102)
    lab.shell("k3s-vm-pve3", HOURLY_JOB)
    lab.fault("broken-system", vm="k3s-vm-pve3")
    lab.power_off(102)
    for expected in ("started", "will be rebuilt in 30m"):
        shared_clock.advance(120)
        assert expected in run_at_home(homelab, *SCHEDULED_RUN).text
    shared_clock.advance(30 * 60)

    lines = [comment("k3s-vm-pve3 no longer boots, even after a restart. The schedule runs this:")]
    lines += cut_after("is Ready again", type_command(homelab, *SCHEDULED_RUN))
    shared_clock.advance(40)
    assert lab.system_disk(102) != disk
    lines += ["", *type_command(homelab, "ssh", "pve3", "sudo", "cat", f"{VOLUME}/note.txt")]
    lines += ["", *cut_after("k3s-vm-pve3", type_command(homelab, "status"))]
    recorded = draw(lines, DESCRIPTION)

    if os.environ.get("RECORD_PICTURE"):
        PICTURE.write_text(recorded, encoding="utf-8")
    assert read_words(PICTURE.read_text(encoding="utf-8")) == read_words(recorded), "run scripts/picture"

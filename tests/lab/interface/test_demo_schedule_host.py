"""The demo's stand-in for the schedule of an emulated host. CI plays the scenario `fire`, which uses all of it."""

import subprocess
from shutil import which

import pytest

from homelab.runtime.invocation import version
from pvelab.demo.fast_clock import FastClock
from pvelab.demo.schedule_host import hosting_schedule
from pvelab.demo.stage import Stage
from pvelab.lab import Lab

pytestmark = pytest.mark.skipif(not which("ssh"), reason="OpenSSH's client is not installed")
DIRECTORY = ".local/share/homelab-schedule-0123abcd"


@pytest.fixture
def stage(tmp_path):
    clock = FastClock(tmp_path)
    with Lab(folder=tmp_path / "lab", clock=clock) as lab:
        yield Stage(lab, tmp_path, None, "demo", clock)


def ssh(stage, number, line, stdin=""):
    env = stage.lab.env
    options = ["-p", env["SSH_PORT"], "-i", env["SSH_KEY_PATH"], "-o", f"UserKnownHostsFile={env['SSH_KNOWN_HOSTS']}"]
    command = ["ssh", "-o", "BatchMode=yes", *options, f"root@{stage.lab.network.node(number)}", line]
    return subprocess.run(command, env=stage.account, input=stdin, capture_output=True, text=True, check=False)


def test_schedule_is_missing_until_it_is_installed_and_then_is_the_real_homelab(stage):
    with hosting_schedule(stage, "pve1"):
        before = ssh(stage, 1, f"{DIRECTORY}/homelab.trial version")
        ssh(stage, 1, f"python3 -Ic LAUNCHER 0 install {DIRECTORY}")
        after = ssh(stage, 1, f"{DIRECTORY}/homelab.trial version")

    assert before.returncode == 127
    assert after.returncode == 0, after.stderr
    assert version() in after.stdout


def test_request_gets_its_input_and_a_temporary_home_that_is_deleted_afterwards(stage):
    program = "import os, sys; print(os.environ['HOME']); sys.stderr.write(input()); sys.exit(3)"

    with hosting_schedule(stage, "pve1"):
        ended = ssh(stage, 1, f'python3 -c "{program}" {DIRECTORY}', stdin="typed\n")

    assert (ended.returncode, ended.stdout, ended.stderr) == (3, f"{stage.folder}/hosts/pve1/home\n", "typed")
    assert list((stage.folder / "hosts").iterdir()) == []


def test_other_requests_and_other_hosts_stay_in_the_emulator(stage):
    stage.lab.shell("pve2", f"mkdir -p {DIRECTORY}; echo emulated > {DIRECTORY}/file")
    stage.lab.shell("pve1", "echo emulated > file")

    with hosting_schedule(stage, "pve1"):
        answers = [ssh(stage, 1, "cat file"), ssh(stage, 2, f"cat {DIRECTORY}/file")]

    assert [answer.stdout for answer in answers] == ["emulated\n"] * 2

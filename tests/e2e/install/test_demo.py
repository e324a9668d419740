"""`homelab demo`: its scenarios, the installations in which it works, and its detection of failed checks."""

import os
import re
import shutil
import signal
import subprocess
import sys
import time
from pathlib import Path

import pytest

from homelab.main import main

SOURCE = Path(__file__).parents[3] / "src"
OFFERED = (
    "begin one-host virtual-ip metallb-cilium fresh healthy stuck paused unknown new-node resize host-maintenance "
    "dead-host lost-files fire tls join-fails no-join doctor bridge-missing node-down node-join-fails power-cut "
    "delete old-env bad-env"
)


class Person:
    """A user who starts the demo in an empty directory, with separate settings and home and temporary directories."""

    def __init__(self, folder, packages=SOURCE):
        self.folder = folder
        self.packages = packages
        self.here, self.home, self.temporary = folder / "here", folder / "home", folder / "tmp"
        for one in (self.here, self.home, self.temporary):
            one.mkdir()

    def start(self, *words, first=None, **variables):
        """Start the demo. `first` is a directory to put first on the module path."""
        paths = [str(path) for path in (first, self.packages) if path]
        environment = {
            "PATH": "/usr/bin:/bin",
            "PYTHONPATH": os.pathsep.join(paths),
            "HOME": str(self.home),
            "TMPDIR": str(self.temporary),
            "API_TOKEN": "the person's own",
        }
        return subprocess.Popen(
            [sys.executable, "-m", "homelab", "demo", *words],
            env=environment | variables,
            cwd=self.here,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
        )

    def left(self):
        return [path for folder in (self.here, self.home, self.temporary) for path in folder.iterdir()]


@pytest.fixture
def person(tmp_path):
    return Person(tmp_path)


def test_list_shows_every_scenario_with_its_description(capfd):
    assert main(["demo", "--list"]) == 0

    lines = capfd.readouterr().out.splitlines()
    assert [line.split()[0] for line in lines] == OFFERED.split()
    assert all(line.endswith(".") for line in lines)


def test_unknown_scenario_is_a_usage_error_that_names_the_others(capfd):
    assert main(["demo", "no-such-story"]) == 2

    said = capfd.readouterr().err
    assert said.startswith("usage: poetry run python -m homelab.main demo ")
    assert "fresh" in said


def test_node_may_be_called_demo(capfd, tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    assert main(["--node", "demo", "--env", str(tmp_path / "missing")]) == 2
    assert str(tmp_path / "missing") in capfd.readouterr().err


def test_only_demo_options_are_accepted_before_the_subcommand(capfd):
    assert main(["--via", "ssh", "demo", "--list"]) == 0
    assert main(["--dry-run", "demo"]) == 2
    assert "unrecognized arguments: --dry-run" in capfd.readouterr().err


@pytest.mark.parametrize("via", ["api", "ssh"])
def test_doctor_reports_problems_over_both_transports(via, capfd):
    assert main(["demo", "doctor", "--via", via]) == 0, capfd.readouterr().out


@pytest.fixture
def installed(tmp_path):
    """A user who installed the packages with pip and has no clone."""
    libraries = tmp_path / "site-packages"
    for package in ("homelab", "pvelab"):
        shutil.copytree(SOURCE / package, libraries / package, ignore=shutil.ignore_patterns("__pycache__"))
    return Person(tmp_path, libraries)


def test_installed_demo_shows_the_installed_command_and_leaves_no_files(installed):
    out, err = installed.start("healthy").communicate(timeout=600)

    shown = out.splitlines()
    assert shown[-1].startswith("healthy ended as expected"), out + err
    assert f"$ {sys.executable} -m homelab" in shown
    assert "exit code 0" in shown
    assert "# ok: nothing was written" in shown
    assert installed.left() == []


@pytest.mark.skipif(not shutil.which("ssh"), reason="OpenSSH's client is not installed")
def test_shell_repairs_a_crash_needs_no_kubectl_obeys_its_own_env_file_and_has_nothing_of_the_user(person):
    programs = person.folder / "programs"
    programs.mkdir()
    for name in ("bash", "ssh", "env", "cat", "grep"):
        (programs / name).symlink_to(shutil.which(name))
    startup_file = person.home / ".bashrc"
    startup_file.write_text("export KUBECONFIG=the-persons-own\n")
    own = dict.fromkeys(("HOMELAB_ENV", "SSH_AUTH_SOCK", "XDG_STATE_HOME", "KUBECONFIG"), "the-persons-own")
    typed = """
        set -e; env
        lab crash pve9 || echo "refused with $?"
        lab crash pve3; ssh -n pve3 qm status 102; lab wait 2
        homelab ssh pve3 sudo cat $FILE </dev/null
        ssh -n pve3 qm status 102
        kubectl get nodes </dev/null
        homelab ssh pve1 sudo kubectl create -f - < photos.yaml
        echo VM_MEMORY_3=5G >> .env; homelab plan
        homelab schedule; crontab -l
        exit 7
    """

    shell = person.start("--shell", PATH=str(programs), BASH_ENV=str(startup_file), **own)
    out, err = shell.communicate(typed, timeout=600)

    assert shell.returncode == 7, out + err
    assert not re.search("the.person'?s.own|^NODE_1=", out, re.MULTILINE)
    for expected in ("status: running", "k3s-vm-pve3 +Ready", "4 GiB -> 5 GiB", "--cron --every 2", "left the lab"):
        assert re.search(expected, out), out
    assert "persistentvolumeclaim/photos created" in out
    crash_and_repair = r"refused with 1\n.*status: stopped\n.*Ready again.*\nirreplaceable\nstatus: running"
    assert re.search(crash_and_repair, out, re.DOTALL), out
    assert re.search(r"Your phone shows:\n  .*k3s-vm-pve3 went down and was started", out), out
    assert person.left() == [startup_file]


@pytest.mark.parametrize(
    ("does", "broken"),
    [
        ("sys.exit(7)", "the exit code should be 0"),
        ("print('all is well')", "the output should contain `is healthy, skipping`"),
    ],
)
def test_scenario_with_an_unexpected_outcome_exits_with_1(person, does, broken):
    other = person.folder / "other"
    shutil.copytree(SOURCE / "homelab", other / "homelab", ignore=shutil.ignore_patterns("__pycache__"))
    program = other / "homelab" / "main.py"
    program.write_text(program.read_text().replace("app.start()", f"import sys; {does}; sys.exit()", 1))

    demo = person.start("healthy", first=other)

    out, err = demo.communicate(timeout=600)
    assert demo.returncode == 1, out + err
    assert f"healthy did not end as expected: {broken}\n" in out


def test_clone_missing_a_new_library_shows_how_to_install_it(person, tmp_path):
    without = tmp_path / "without"
    without.mkdir()
    missing = "No module named 'aiohttp'"
    (without / "aiohttp.py").write_text(f'raise ModuleNotFoundError("{missing}", name="aiohttp")\n')

    demo = person.start("stuck", first=without)

    assert demo.communicate(timeout=600) == (
        "",
        f"error: a library from poetry.lock is not installed: {missing}\n"
        f"  To install it and start the demo, run:\n    {SOURCE.parent}/scripts/demo stuck\n",
    )
    assert demo.returncode == 2


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
def test_interrupted_demo_tidies_up(person, number):
    demo = person.start("fresh")
    for line in demo.stdout:
        if line.startswith("$ "):
            break
    time.sleep(0.5)

    demo.send_signal(number)

    _, err = demo.communicate(timeout=60)
    assert demo.returncode == 130
    assert "Traceback" not in err
    assert person.left() == []

"""A machine for `schedule --on` that needs no package index: its homelab runs in this process, in a home of its own.

It stands in for SSH and for the launcher, which has unit tests. `scripts/real-guests` has a real machine.
"""

import io
import os
import subprocess
from contextlib import redirect_stderr, redirect_stdout
from pathlib import Path

import pytest

from homelab.cli.commands.schedule import agent
from homelab.clients.ssh.connect import NoAnswer
from homelab.clients.ssh.shell import CommandResult, SshPool
from homelab.operations.remote_schedule import launcher, machine, program
from homelab.operations.remote_schedule.machine import Machine
from homelab.runtime.invocation import use_env_file
from pvelab.proxmox.commands.alarms import Timer
from pvelab.workstation.account import make_account
from support.quiet_ssh import asking_ssh_once
from support.scenarios.harness import Run


class AlwaysOn:
    def __init__(self, folder, clock):
        self.folder = folder
        self.account = make_account(folder)
        self.home = Path(self.account["HOME"])
        self.clock = clock
        self.is_dead = False
        self.skips_runs = True
        """The runs that a test leaves out count as having postponed the watcher's alarm."""
        self.mac = "02:00:00:00:00:01"
        self.commands = []
        self.before = lambda _words: None
        """Is called with each command, and may raise."""

    @property
    def root(self):
        (root,) = self.home.glob(".local/share/homelab-schedule-*")
        return root

    @property
    def environment(self):
        """The variables with which the launcher starts a scheduled run."""
        return self.account | launcher.list_variables(self.root)

    @property
    def is_scheduled(self):
        crontab = self.folder / "crontab"
        return crontab.exists() and f"{self.root}/homelab " in crontab.read_text()

    def has_schedule(self, name):
        crontab = self.folder / "crontab"
        return crontab.exists() and f"/{name}/homelab " in crontab.read_text()

    def tick(self, *options):
        """Start a scheduled run."""
        return self.homelab(self.root, ["--cron", *options])

    def homelab(self, root, words, stdin=b"", suffix=""):
        out, err = io.StringIO(), io.StringIO()
        with pytest.MonkeyPatch.context() as patch, redirect_stdout(out), redirect_stderr(err), use_env_file(None):
            for name in list(os.environ):
                patch.delenv(name)
            for name, value in (self.account | launcher.list_variables(root, suffix)).items():
                patch.setenv(name, value)
            patch.chdir(self.home)
            patch.setattr(subprocess, "run", asking_ssh_once(subprocess.run, self.folder))
            patch.setattr("sys.stdin", io.StringIO(stdin.decode()))
            code = agent.main(words, self.clock)
        return Run(code, out.getvalue(), err.getvalue())

    def connect(self):
        if self.is_dead:
            raise NoAnswer("SSH", "no answer within 5s")

    def stream(self, words, write, *, stdin=b"", **_options):
        self.commands.append(words)
        self.before(words)
        if words[0] == "cat":
            write((self.home / words[-1]).read_bytes())
        elif "ls" in words[:3]:
            listed = subprocess.run(words, cwd=self.home, env={"PATH": os.defpath}, capture_output=True, check=False)
            write(listed.stdout)
            return CommandResult(listed.returncode, "", listed.stderr.decode())
        elif words[0] == "python3":
            write(self._launch(words[-2], self.home / words[-1], stdin[int(words[-3]) :]).encode())
        elif (self.home / words[0]).exists():
            run = self.homelab((self.home / words[0]).parent, words[1:], stdin, Path(words[0]).suffix)
            write(run.out.encode())
            return CommandResult(run.exit_code, "", run.err)
        else:
            return CommandResult(127, "", "No such file or directory")
        return CommandResult(0, "", "")

    def _launch(self, action, root, content):
        def call(words):
            return 0 if words[0] == "sync" else self.homelab(root, words[1:]).exit_code

        if action == "macs":
            return self.mac
        if action == "install":
            root.mkdir(parents=True, exist_ok=True)
            (root / f"{launcher.SCRIPT}{launcher.TRIAL_SUFFIX}").write_bytes(content)
            return ""
        with pytest.MonkeyPatch.context() as patch, redirect_stdout(io.StringIO()) as out:
            patch.setattr("subprocess.call", call)
            patch.setattr("sys.stdin", io.TextIOWrapper(io.BytesIO(content)))
            launcher.main(action, str(root))
        return out.getvalue()


def connect_machines(by_name, patch):
    """Lead `schedule --on` to these machines. An emulated host handles only the login, because it cannot run Python."""

    def after_login(destination, name, shell, clock):
        return Machine(destination, name, by_name.get(destination, shell), clock)

    patch.setattr(machine, "Machine", after_login)
    patch.setattr(SshPool, "other", lambda _pool, host, _user: by_name[host])
    patch.setattr(program, "pack", bytes)
    make_up_for_skipped_runs(by_name, patch)


def make_up_for_skipped_runs(by_name, patch):
    """Keep a watcher quiet while its schedule could run, because most tests let hours pass between two runs."""
    elapse = Timer.elapse

    def find_last_run(timer):
        """Return when the last of the skipped runs would have postponed this timer, or 0 if none would have."""
        for name, one in by_name.items():
            if one.skips_runs and one.has_schedule(timer.name.removesuffix("-alarm.timer")):
                host = timer.world.nodes.get(name)
                if host and not host.is_up:
                    return host.down_since
                return 0 if one.is_dead else timer.node.clock.now()
        return 0

    async def elapse_after_last_run(timer):
        if timer.node.units.get(timer.name) is not timer:
            return
        left_s = find_last_run(timer) + timer.delay_s - timer.node.clock.now()
        if left_s >= 1:
            timer.node.clock.after(left_s, timer.elapse)
        else:
            await elapse(timer)

    patch.setattr(Timer, "elapse", elapse_after_last_run)


@pytest.fixture
def machines(tmp_path, shared_clock, monkeypatch):
    """The machines USER@nas, USER@pi and the three hosts."""
    by_name = {name: AlwaysOn(tmp_path / name, shared_clock) for name in ("nas", "pi", "pve1", "pve2", "pve3")}
    connect_machines(by_name, monkeypatch)
    return by_name

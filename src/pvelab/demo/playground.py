"""`demo --shell`: a shell in a healthy emulated cluster, isolated from the user's own settings."""

from __future__ import annotations

import math
import os
import shlex
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path

from dotenv import set_key

from pvelab.demo.accidents import Accidents
from pvelab.demo.fast_clock import TICK_S, FastClock
from pvelab.demo.stage import BOLD, COMMAND_TIMEOUT_S, CheckFailed, Stage, base_variables, show
from pvelab.demo.volume import format_app, write_file
from pvelab.workstation.account import add_program
from pvelab.workstation.invocation import TYPED_AS

SEED = "self-founded"
SETTLING_S = 60
"""Simulated time for k3s to start the additional DNS and ingress pods."""
KEPT = ("EDITOR", "VISUAL", "PAGER", "TERMINFO", "TZ")
"""The user's preferences that the shell inherits, in addition to the variables of every demo."""
BANNER = """\
Self-repair is on. Break something, and let minutes pass in seconds:

  Crash a VM     lab crash pve3; lab wait 2
  Hang a VM      lab hang pve2; lab wait 6
  Break an OS    lab break pve3; lab wait 60
  Kill a host    lab kill pve3; lab wait 20
  Revive it      lab revive pve3; lab wait 4; homelab status
  Read the file  homelab ssh pve3 sudo cat $FILE
  Lose the file  lab night; homelab ssh pve3 sudo rm $FILE
  Bring it back  homelab restore-volume default/notes
  Add an app     homelab ssh pve1 sudo kubectl create -f - < photos.yaml
  Look around    homelab status; kubectl get nodes
  Plan a resize  echo VM_MEMORY_3=5G >> .env; homelab plan

The hosts pve1, pve2 and pve3 each run one VM, and $FILE is in a volume on pve3.
No containers really run, and only a part of kubectl works.
Your own settings and keys are not used here. To leave, type exit.
"""
_HOMELAB = """\
run() {{ exec {launcher} "$@"; }}
case $* in
schedule | 'schedule --on' | 'schedule --here'* | 'schedule --every'*)
    crontab -l 2>/dev/null | grep -q homelab || echo {cron_line} | crontab -
    (run "$@") && echo 'In the lab, the schedule runs only while you wait, as in: lab wait 10' ;;
*) run "$@" ;;
esac"""
_KUBECTL = """\
line=$({python} -c 'import shlex, sys; print(shlex.join(sys.argv[1:]))' sudo k3s kubectl "$@")
for host in {hosts}; do
    homelab ssh "$host" true </dev/null >/dev/null 2>&1 && exec homelab ssh "$host" "$line"
done
echo 'kubectl: no k3s server of the lab is running' >&2; exit 1"""
"""Runs the kubectl of a k3s server, for a user who has none."""
_NO_SUDO = "echo 'sudo is turned off in the lab, because it would change your real computer.' >&2; exit 1"


def visit(stage: Stage, clock: FastClock, notify_url: str) -> int:
    """Run the shell until the user leaves, and return its exit code. Raises CheckFailed."""
    accidents = Accidents(stage.lab)

    def tick() -> None:
        clock.notify()
        accidents.answer_requests(stage.folder)

    stage.env_path = stage.home / ".env"
    stage.begin(SEED)
    as_init_writes = {"K3S_SYSTEM_REPLICAS": "all", "K3S_VIP": stage.lab.network.guest(200), "HUNG_VM": "rebuild"}
    for key, value in (as_init_writes | {"NOTIFY_URL": notify_url}).items():
        set_key(stage.env_path, key, value, quote_mode="never")

    _configure_clients(stage)
    _add_programs(stage)
    variables = _shell_variables(stage) | {"FILE": write_file(stage, "k3s-vm-pve3")}
    (stage.home / "photos.yaml").write_text(format_app("photos", "k3s-vm-pve2"))
    subprocess.run(["crontab", "-"], env=variables, input=f"{stage.cron_line}\n", text=True, check=True)

    _run_silently(["homelab", "--yes"], stage.home, variables, tick)
    settled_at = clock.now() + SETTLING_S
    stage.lab.wait_until(lambda: clock.now() >= settled_at)
    _run_silently(["homelab", "--cron", "--every", "2"], stage.home, variables, tick)
    stage.run_hourly_jobs()

    show("\nYou are now in the lab, an emulated k3s cluster on Proxmox VE.", BOLD)
    show(BANNER)
    return _run_shell(stage.home, variables, tick)


def _configure_clients(stage: Stage) -> None:
    """Let ssh find the hosts by name, and kubectl the cluster."""
    lines = []
    for number, node in enumerate(stage.lab.spec.nodes, start=1):
        address = stage.lab.network.node(number)
        lines += [f"Host {node.name} {address}", f"  HostName {address}", "  User root"]
    lines += ["Host *", f"  Port {stage.env['SSH_PORT']}", f'  UserKnownHostsFile "{stage.env["SSH_KNOWN_HOSTS"]}"']
    lines.append(f'  IdentityFile "{stage.env["SSH_KEY_PATH"]}"')
    ssh_config = stage.home / ".ssh" / "config"
    ssh_config.touch(mode=0o600)
    ssh_config.write_text("\n".join(lines) + "\n")
    (stage.home / ".kube").mkdir()
    (stage.home / ".kube" / "config").symlink_to(stage.env["KUBECONFIG"])


def _add_programs(stage: Stage) -> None:
    python = shlex.quote(sys.executable)
    folder = shlex.quote(str(stage.folder))
    launcher = shlex.join(stage.program)
    add_program(stage.folder, "homelab", _HOMELAB.format(launcher=launcher, cron_line=shlex.quote(stage.cron_line)))
    add_program(stage.folder, "lab", f'exec {python} -P -m pvelab.demo.lab_command {folder} "$@"')
    add_program(stage.folder, "sudo", _NO_SUDO)
    if shutil.which("kubectl") is None:
        hosts = shlex.join(node.name for node in stage.lab.spec.nodes)
        add_program(stage.folder, "kubectl", _KUBECTL.format(python=python, hosts=hosts))


def _shell_variables(stage: Stage) -> dict[str, str]:
    """Return the shell's environment. It has no key of `.env`, because that would hide an edit of the file."""
    preferences = {name: os.environ[name] for name in KEPT if name in os.environ}
    own = {
        TYPED_AS: "homelab",
        "HOMELAB_DEMO": "1",  # `schedule --on` could otherwise reach a real machine
        "PS1": "(lab) $ ",
        "BASH_SILENCE_DEPRECATION_WARNING": "1",  # macOS would advertise zsh
    }
    return preferences | base_variables() | stage.user_variables() | own


def _run_silently(command: list[str], home: Path, variables: dict[str, str], tick: Callable[[], None]) -> None:
    """Run a command that a real home has already seen. Raises CheckFailed with its output."""
    with (
        tempfile.TemporaryFile("w+") as log,
        subprocess.Popen(command, cwd=home, env=variables, stdin=subprocess.DEVNULL, stdout=log, stderr=log) as process,
    ):
        try:
            exit_code = _serve(process, tick, COMMAND_TIMEOUT_S)
        finally:
            process.kill()  # it must not outlive the emulator
        if exit_code:
            log.seek(0)
            raise CheckFailed(f"`{shlex.join(command)}` failed:\n{log.read()}")


def _serve(process: subprocess.Popen[bytes], tick: Callable[[], None], timeout_s: float = math.inf) -> int:
    """Keep the emulator going until the process ends, and return its exit code. Raises CheckFailed."""
    deadline = time.monotonic() + timeout_s
    while process.poll() is None:
        if time.monotonic() > deadline:
            raise CheckFailed(f"homelab did not finish within {timeout_s} s")
        tick()
        time.sleep(TICK_S)
    return process.returncode


def _run_shell(home: Path, variables: dict[str, str], tick: Callable[[], None]) -> int:
    """Run a shell that reads no startup file, because one could export the settings of real machines."""
    command = ["bash", "--noprofile", "--norc"] if shutil.which("bash") else ["sh"]
    with subprocess.Popen(command, cwd=home, env=variables) as shell:
        try:
            return _serve(shell, tick)
        finally:
            shell.send_signal(signal.SIGHUP)  # unlike SIGTERM, this ends an interactive shell and its jobs

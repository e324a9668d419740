"""`demo --shell`: a shell in a healthy emulated cluster, isolated from the user's own settings."""

from __future__ import annotations

import os
import shlex
import shutil
import signal
import subprocess
import sys
from pathlib import Path

from dotenv import set_key

from pvelab.demo.stage import BOLD, COMMAND_TIMEOUT_S, CheckFailed, Stage, base_variables, show
from pvelab.workstation.account import add_program
from pvelab.workstation.invocation import TYPED_AS

SEED = "self-founded"
KEPT = ("EDITOR", "VISUAL", "PAGER", "TERMINFO", "TZ")
"""The user's preferences that the shell inherits, in addition to the variables of every demo."""
BANNER = """\
The hosts pve1, pve2 and pve3 each run one VM of a healthy k3s cluster.
Your own settings and keys are not used here. Three things to try:

  Look around          homelab status; kubectl get nodes
  Repair a stopped VM  ssh pve3 qm stop 102; homelab
  Plan a resize        echo VM_MEMORY_3=5G >> .env; homelab plan

To leave, type exit.
"""
_HOMELAB = """\
run() {{ {python} -P -m homelab.main "$@"; }}
case $* in
schedule | 'schedule --every'*)
    crontab -l 2>/dev/null | grep -q homelab || echo {cron_line} | crontab -
    run "$@" && echo 'The lab has no cron. To start a scheduled run, type: homelab --cron' ;;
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


def visit(stage: Stage) -> int:
    """Run the shell until the user leaves, and return its exit code. Raises CheckFailed."""
    stage.env_path = stage.home / ".env"
    stage.begin(SEED)
    set_key(stage.env_path, "K3S_SYSTEM_REPLICAS", "2", quote_mode="never")  # as `init` does
    stage.run_hourly_jobs()
    _configure_clients(stage)
    _add_programs(stage)
    variables = _shell_variables(stage)
    _run_once(stage, variables)
    show("\nYou are now in the lab, an emulated Proxmox VE cluster.", BOLD)
    show(BANNER)
    return _run_shell(stage.home, variables)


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
    add_program(stage.folder, "homelab", _HOMELAB.format(python=python, cron_line=shlex.quote(stage.cron_line)))
    add_program(stage.folder, "sudo", _NO_SUDO)
    if shutil.which("kubectl") is None:
        hosts = shlex.join(node.name for node in stage.lab.spec.nodes)
        add_program(stage.folder, "kubectl", _KUBECTL.format(python=python, hosts=hosts))


def _shell_variables(stage: Stage) -> dict[str, str]:
    """Return the shell's environment. It has no key of `.env`, because that would hide an edit of the file."""
    preferences = {name: os.environ[name] for name in KEPT if name in os.environ}
    own = {
        TYPED_AS: "homelab",
        "PS1": "(lab) $ ",
        "BASH_SILENCE_DEPRECATION_WARNING": "1",  # macOS would advertise zsh
    }
    return preferences | base_variables() | stage.user_variables() | own


def _run_once(stage: Stage, variables: dict[str, str]) -> None:
    """Let homelab record the VMs' keys and settings, as it has in a real home."""
    ended = subprocess.run(
        ["homelab", "--quiet", "--yes"],
        cwd=stage.home,
        env=variables,
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        timeout=COMMAND_TIMEOUT_S,
        check=False,
    )
    if ended.returncode:
        raise CheckFailed(f"the first run of homelab failed:\n{ended.stdout}{ended.stderr}")


def _run_shell(home: Path, variables: dict[str, str]) -> int:
    """Run a shell that reads no startup file, because one could export the settings of real machines."""
    command = ["bash", "--noprofile", "--norc"] if shutil.which("bash") else ["sh"]
    with subprocess.Popen(command, cwd=home, env=variables) as shell:
        try:
            return shell.wait()
        finally:
            shell.send_signal(signal.SIGHUP)  # unlike SIGTERM, this ends an interactive shell and its jobs

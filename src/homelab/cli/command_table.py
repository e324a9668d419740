"""The table of commands. To add a command, write its module in `commands/` and add a row here."""

from __future__ import annotations

from collections.abc import Mapping
from importlib import import_module
from types import ModuleType
from typing import NamedTuple


class Command(NamedTuple):
    """Where a command is implemented, and its line in `homelab --help`."""

    module: str
    """The module in `homelab.cli.commands` that has `add_arguments` and `run`."""
    group: str
    """The heading that it is listed under. A command without one is not listed."""
    arguments: str
    summary: str

    def load(self) -> ModuleType:
        """Import the module. Only the chosen command is imported, which keeps --help fast."""
        return import_module(f"homelab.cli.commands.{self.module}")


COMMANDS: Mapping[str, Command] = {
    "run": Command("run.command", "", "[NAME]", "give each Proxmox VE node one healthy Ubuntu VM in k3s"),
    "init": Command("init.command", "Set up", "ADDRESS", "find your Proxmox nodes and write .env"),
    "create-cluster": Command("create_cluster", "Set up", "", "make the VMs and a new k3s cluster on them"),
    "kubeconfig": Command("kubeconfig", "Set up", "", "let kubectl on this machine use the cluster"),
    "trust": Command("trust", "Set up", "", "confirm SSH host keys and certificates"),
    "schedule": Command("schedule.command", "Set up", "", "run every 30 minutes from now on"),
    "notify": Command("notify", "Set up", "", "show or test who is told about scheduled runs"),
    "status": Command("status.command", "Every day", "[NAME]", "show each node with its VM and its k3s"),
    "plan": Command("plan", "Every day", "[NAME]", "show what a run would do (also: --dry-run)"),
    "doctor": Command("doctor", "Every day", "[NAME]", "check everything that a run needs"),
    "ssh": Command("ssh", "Every day", "NAME [COMMAND]", "log in to a VM; NAME is its node, name or VMID"),
    "renew": Command("renew", "Maintain", "[NAME]", "give VMs a fresh Ubuntu, one after the other"),
    "upgrade": Command("upgrade", "Maintain", "", "bring a newer k3s to all members"),
    "undo": Command("undo", "Maintain", "NAME", "boot a VM from its previous system disk"),
    "data-disk": Command("data_disk", "Maintain", "NAME", "give an older VM a disk for its k3s data"),
    "backup": Command("backup", "Maintain", "", "save the k3s cluster in one file here"),
    "restore": Command("restore.command", "Maintain", "FILE", "bring the cluster back from a backup"),
    "delete-vm": Command("delete_vm", "Remove", "NAME", "delete one VM"),
    "forget-cluster": Command("forget_cluster", "Remove", "", "give up the k3s cluster that homelab remembers"),
    "destroy": Command("destroy.command", "Remove", "", "delete all that homelab has made"),
    "demo": Command("demo", "Try", "[STORY]", "watch it work in an emulated cluster"),
}

# The names that other modules refer to.
RUN = "run"
PLAN = "plan"
SSH = "ssh"
CREATE_CLUSTER = "create-cluster"
KUBECONFIG = "kubeconfig"
DELETE_VM = "delete-vm"


def format_overview() -> str:
    """Return the list of commands. With the usage line and the prompt, it must fit on a screen of 24 by 80."""
    lines = [f"Without a command: {COMMANDS[RUN].summary}."]
    previous_group = ""
    for name, command in COMMANDS.items():
        if command.group:
            heading = "" if command.group == previous_group else command.group
            synopsis = f"{name} {command.arguments}"
            lines.append(f"{heading:<11}{synopsis:<20}{command.summary}")
            previous_group = command.group
    lines.append("Options: COMMAND --help. Those of a run, and its exit codes: run --help")
    return "\n".join(lines) + "\n"

"""What --help says, in lines of at most 80 columns. Commands that read their own command line have their own help."""

from __future__ import annotations

from collections.abc import Mapping
from types import MappingProxyType

OVERVIEW = """\
Without a command: give each Proxmox VE node one healthy Ubuntu VM in k3s.
Set up     init ADDRESS        find your Proxmox nodes and write .env
           create-cluster      make the VMs and a new k3s cluster on them
           kubeconfig          let kubectl on this machine use the cluster
           trust               confirm SSH host keys and certificates
           schedule            run every 30 minutes from now on
           notify              show or test who is told about scheduled runs
Every day  status [NAME]       show each node with its VM and its k3s
           plan [NAME]         show what a run would do (also: --dry-run)
           doctor [NAME]       check everything that a run needs
           ssh NAME [COMMAND]  log in to a VM; NAME is its node, name or VMID
Maintain   renew [NAME]        give VMs a fresh Ubuntu, one after the other
           upgrade             bring a newer k3s to all members
           undo NAME           boot a VM from its previous system disk
           data-disk NAME      give an older VM a disk for its k3s data
           backup              save the k3s cluster in one file here
           restore FILE        bring the cluster back from a backup
Remove     delete-vm NAME      delete one VM
           forget-cluster      give up the k3s cluster that homelab remembers
           destroy             delete all that homelab has made
Try        demo [STORY]        watch it work in an emulated cluster
Options: COMMAND --help. Those of a run, and its exit codes: run --help
"""
"""With the usage line above it and the prompt below, it fills a screen of 24 lines."""

_RUN_CODES = """\
exit codes:
  0    every node is as wanted, or differs by choice
  1    no configured node has its VM running, or the run could not go on
  2    the configuration or the command line is wrong
  3    partly done: at least one VM runs, and the report says what is left
  4    another run is going on
  130  interrupted"""

_SETTINGS = """\
Settings are read from the file that --env or the variable HOMELAB_ENV names,
else from the first .env that is found: in a clone of the project in src/homelab
and in the project's own folder; then in the current folder, and in
~/.config/homelab. The environment overrides the file. init --example explains
every setting."""

_CHECK_CODES = "exit codes: 0 nothing is amiss, 1 something is, 2 wrong usage or .env"
_TASK_CODES = "exit codes: 0 done, 1 failed, 2 wrong usage or .env"

PAGES: Mapping[str, tuple[str, str]] = MappingProxyType(
    {
        "run": (
            "Bring every Proxmox VE node that .env names to one healthy Ubuntu VM, joined to\n"
            "the k3s cluster. What is already right is left alone, so run it at any time.\n"
            "The word run can be left out, unless a NAME follows.",
            f"{_RUN_CODES}\n\ncreate-cluster, undo, data-disk and renew have the same codes.\n\n{_SETTINGS}",
        ),
        "plan": (
            "Show what a run would do, and change nothing. plan renew and plan upgrade show\n"
            "the steps of those commands.",
            "exit codes: those of the run; 0 if it has work to do and nothing is in its way",
        ),
        "create-cluster": (
            "Make the VMs and a new k3s cluster on them, where there is none yet; then do\n"
            "what the command kubeconfig does. If it is broken off, the same command goes on.",
            _RUN_CODES,
        ),
        "status": ("Show every node with its VM, its k3s and what a run would do, on one screen.", _CHECK_CODES),
        "doctor": ("Check everything that a run needs, on every node, and change nothing.", _CHECK_CODES),
        "trust": (
            "Show certificates and SSH host keys of nodes and k3s servers, and ask about\nthose that are new.",
            _CHECK_CODES,
        ),
        "kubeconfig": (
            "Add the k3s cluster to ~/kubeconfig. If there is no ~/.kube/config, write that\n"
            "too, so that kubectl needs no option. One of your own is never changed.",
            _TASK_CODES,
        ),
        "forget-cluster": (
            "Give up the k3s cluster that homelab remembers, after it was rebuilt or\n"
            "abandoned. The next run takes the one that answers as its own.",
            _TASK_CODES,
        ),
    }
)
"""By command, the text above its options and the text below them."""

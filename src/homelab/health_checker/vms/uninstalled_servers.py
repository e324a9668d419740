"""Recognizes an outage after `k3s-uninstall.sh`, which deletes the database and the volumes. Read-only."""

import shlex
from collections.abc import Sequence
from itertools import compress

from homelab.clients.proxmox.backups import find_last_backup
from homelab.clients.ssh import checked
from homelab.clients.ssh.files import SudoRunner
from homelab.context import Context
from homelab.errors import Problem, join_hints, or_none, run_hint
from homelab.k3s_manager import K3sManager
from homelab.k3s_manager.backup import catalog
from homelab.k3s_manager.backup.retention import identity_hint
from homelab.k3s_manager.cluster.k3s_config import DEFAULT_DATA_DIR
from homelab.k3s_manager.data_disk.mount import are_mounted
from homelab.k3s_manager.service.install import read_unit_states
from homelab.model import K3sFacts, NodeFacts, VmFacts
from homelab.planning.advice.schedule_pause import suggest_pause, suggest_resuming
from homelab.planning.servers.lost_servers import costs_quorum
from homelab.planning.servers.restored_servers import FROM_SERVER
from homelab.planning.specification.data_disk import find_data_drive, uses_data_disk
from homelab.runtime.durations import format_rough_duration
from homelab.runtime.invocation import cite_help, command
from homelab.runtime.thread_pool import ThreadPool
from homelab.state import vm_notes


def explain_outage(
    context: Context, k3s: K3sManager, servers: Sequence[NodeFacts], cluster: K3sFacts
) -> Problem | None:
    """Return the problem if k3s is gone from so many of these servers that the others have no quorum."""
    total = len(cluster.known_servers)
    if not total:  # a VM that only has a server's tag may never have had k3s
        return None
    with ThreadPool() as pool:
        answers = pool.map(lambda server: or_none(lambda: _is_uninstalled(k3s, server)), servers)
        bare = list(compress(servers, answers))
    if not costs_quorum(bare, total):
        return None

    names = [server.config.vm_name for server in bare]
    what = f"k3s was uninstalled from {', '.join(names)}"
    if context.config.request.is_unattended:  # its report may be shown after the cluster is back
        return Problem(what, "", run_hint("To see how to bring the cluster back, run:", command("status")))

    with_volumes = _suggest_proxmox_backups(context, [server.found for server in bare])
    if len(bare) < total:
        text = "To do without the deleted volumes, continue from the other servers:"
        without_volumes = run_hint(text, command(FROM_SERVER), command())
    else:
        without_volumes = _suggest_own_backup(context, k3s, names)
    return Problem(what, "", join_hints(with_volumes, without_volumes))


def _is_uninstalled(k3s: K3sManager, server: NodeFacts) -> bool:
    """Return whether both the data and the service are gone. Raises Failed."""
    shell = k3s.guests.connect_once(server.config, server.found)
    if checked.exists(SudoRunner(shell), f"{DEFAULT_DATA_DIR}/server"):
        return False
    if uses_data_disk(server.found.config) and not are_mounted(shell, "/var/lib/rancher"):  # the data may be intact
        return False
    return not read_unit_states(shell, server.config.vm_name)


def _suggest_proxmox_backups(context: Context, vms: Sequence[VmFacts]) -> str:
    """Return the steps that replace each VM with its newest backup in Proxmox, or "" if none has the volumes."""
    found = []
    commands = []
    for vm in vms:
        backup = find_last_backup(context.pve, vm, vm_notes.read(vm.config).data_disk)
        saved = backup.config or vm.config
        disk = find_data_drive(saved) or saved.system_drive
        if backup.volume and disk and disk.is_backed_up:
            age = format_rough_duration(context.clock.now() - (backup.saved_at or 0))
            found.append(f"{vm.config.name} from {age} ago")
            ssh = context.pve.ssh_command(vm.node)
            commands += [
                f"{ssh} qm shutdown {vm.vmid}",
                f"{ssh} qmrestore {shlex.quote(backup.volume)} {vm.vmid} --force",
            ]
    if not found:
        return ""

    return join_hints(
        f"Proxmox has a backup of {' and of '.join(found)}. Only such a backup has the volumes, so try it first.",
        suggest_pause(),
        run_hint(
            "Restore it over the VM, or an older one if k3s was already gone at that time. This erases the VM's "
            "snapshots and all newer files, even in Longhorn or a hostPath, so first copy what you need:",
            *commands,
        ),
        run_hint("Leave the VM off, and see how to start it:", command("status")),
        suggest_resuming(context.config.schedule.machine or ""),
    )


def _suggest_own_backup(context: Context, k3s: K3sManager, names: Sequence[str]) -> str:
    backup, _ = catalog.find_restorable(context, k3s.servers.known)
    if backup is None:
        return f"This machine has found no homelab backup. For other ways, see {cite_help('Recover from a disaster')}."

    age = format_rough_duration(context.clock.now() - backup.created_at)
    return run_hint(
        f"To do without the deleted volumes, restore homelab's backup of {age} ago:",
        command("stop", *names),
        command("restore", "latest", *identity_hint(backup.path)),
    )

"""Tells the user how to bring back the surviving copies of a dead host's VM. homelab never runs these commands."""

import re
import shlex
from collections.abc import Collection, Iterator, Sequence
from dataclasses import dataclass
from enum import Enum
from functools import cached_property

from homelab.context import Context
from homelab.context.vm_inventory import VmInventory
from homelab.errors import Problem, join_hints, or_none, run_hint
from homelab.health_checker.hosts import dead_hosts
from homelab.health_checker.hosts.surviving_copies import CopyKind, SurvivingCopies, VmCopy, describe_copy, list_copies
from homelab.model import DRIVE_KEY, TAG_SERVER, K3sFacts, ProxmoxHost, VmConfig, VmFacts
from homelab.model.settings import NodeConfig
from homelab.planning.advice.schedule_pause import suggest_pause, suggest_resuming
from homelab.planning.options.option_rules import list_host_devices
from homelab.planning.schedule import placement
from homelab.planning.specification.data_disk import is_in_use
from homelab.runtime.invocation import command
from homelab.vm_manager.removal import replacement_blocks


def has_etcd_peers(vm: VmFacts, k3s_facts: K3sFacts, inventory: VmInventory) -> bool:
    """Return whether the VM is one of several servers. The tags decide if k3s is down and nothing is remembered."""
    if k3s_facts.is_known or k3s_facts.known_servers:
        return k3s_facts.is_shared_by(vm)
    return TAG_SERVER in vm.config.tags and sum(TAG_SERVER in row.tags for row in inventory.rows) > 1


def list_card_changes(config: VmConfig, available: Collection[str], bridges: Sequence[str]) -> dict[str, str]:
    """Return the new value of each card whose bridge is not `available`.

    The card netN gets `bridges[N]`. If there is no such bridge, its value is "", which deletes the card.
    """
    changes = {}
    for key in sorted(config.macs):
        card = config.values[key]
        position = int(key.removeprefix("net"))
        if (bridge := re.search(r"(?<=bridge=)[^,]+", card)) and bridge[0] not in available:
            changes[key] = card.replace(f"={bridge[0]}", f"={bridges[position]}") if position < len(bridges) else ""
    return changes


def format_qm_set(vmid: int, changes: dict[str, str]) -> str:
    """Return the command that sets these options, and deletes those with an empty value."""
    words = [word for key, value in changes.items() if value for word in (f"--{key}", value)]
    if deleted := [key for key, value in changes.items() if not value]:
        words += ["--delete", ",".join(deleted)]
    return shlex.join(["qm", "set", str(vmid), *words])


class Removal(Enum):
    """How far `delete-vm --host-is-gone` has come."""

    NOT_BEGUN = "not begun"
    RUNNING = "running"
    DONE = "done"


@dataclass
class CopyRecovery:
    """The copies of one VM and the way back from each, as `status`, `restore` and `delete-vm` show them."""

    context: Context
    vm: VmFacts
    inventory: VmInventory
    has_etcd_peers: bool
    preferred_host: str = ""

    @cached_property
    def copies(self) -> SurvivingCopies:
        spare = self._hosts.get(self.preferred_host) or dead_hosts.choose_spare_host(self.context)
        if spare is None or self.inventory.numbered(self.vm.vmid) is None:
            return SurvivingCopies()
        hosts = [spare.name, *sorted(self._hosts.keys() - {spare.name})]
        with self.context.report.at_work(text=f"looking for copies of {self._name}"):
            return list_copies(self.context.pve, self.vm, hosts, self.inventory.storages)

    def list_options(self, removal: Removal = Removal.NOT_BEGUN) -> list[Problem]:
        """Return a description of each copy, with the cure that brings it back. A note about the search has no cure."""
        now = self.context.clock.now()
        options = [
            Problem(describe_copy(copy, self._name, now), cure=join_hints(*self._list_steps(copy, removal)))
            for copy in self.copies.found
        ]
        return [*options, *map(Problem, self.copies.notes)]

    def list_hints(self, removal: Removal = Removal.NOT_BEGUN) -> list[str]:
        """Return each option as one text."""
        return [option.text for option in self.list_options(removal)]

    @property
    def _name(self) -> str:
        return self.vm.config.name.lower()

    @property
    def _hosts(self) -> dict[str, ProxmoxHost]:
        members = self.context.cluster.members if self.context.cluster else ()
        return {host.name: host for host in members if host.is_online}

    def _list_steps(self, copy: VmCopy, removal: Removal) -> Iterator[str]:
        context = self.context
        # An etcd member that starts with old data can corrupt the others, and one that was removed can found a cluster.
        stays_off = self.has_etcd_peers and (removal is Removal.DONE or copy.kind is not CopyKind.SHARED)
        needs_rollback = (
            stays_off and removal is Removal.NOT_BEGUN and dead_hosts.has_lost_etcd_quorum(context, self.inventory)
        )

        if context.cluster and not context.cluster.is_quorate:  # turning off a schedule needs a quorum too
            text = f"To regain Proxmox's quorum, make sure that {self.vm.node} is off, and run on {copy.host}:"
            yield run_hint(text, f"pvecm expected {len(self._hosts)}")
        yield suggest_pause()

        if stays_off and removal is Removal.RUNNING:
            yield "To use it, first let this command remove the old etcd member."
        elif stays_off and removal is Removal.NOT_BEGUN and not needs_rollback:
            yield run_hint(
                "To use it, first remove the old etcd member:",
                command("delete-vm", self._name, dead_hosts.HOST_IS_GONE),
            )

        block = next((block for block in context.config.nodes if block.vm_name == self._name), None)
        edits = replacement_blocks.plan_replacement(context, [block], self._hosts[copy.host]) if block else {}
        commands = self._list_commands(copy, self._choose_storage(copy, block, edits), stays_off=stays_off)
        purpose = "To bring it back" if stays_off else "To keep the VM instead"
        yield run_hint(f"{purpose}, make sure that {self.vm.node} is off, and run on {copy.host}:", *commands)
        if block and edits:
            yield replacement_blocks.describe_edits(context, block, edits, f"To move its block to {copy.host}")

        if stays_off:
            reboot = (
                f", or reboot {copy.host}, which would start it (onboot=1)" if self.vm.config.starts_on_boot else ""
            )
            yield f"Do not start the VM{reboot}."
        if needs_rollback:
            text = "When the copies of all lost servers are back, run:"
            yield run_hint(text, command("restore", "--rollback", "--from-server"))
        elif stays_off:
            text = "To join it as a new etcd member with its volumes, run:"
            yield run_hint(text, command("rebuild", self._name))
        elif copy.kind is CopyKind.BACKUP and is_in_use(self.vm.config):
            yield run_hint("When it has booted, accept its older data:", command("data-disk", self._name))

        schedule_host = placement.find_host(context.config, context.config.schedule.machine or "")
        yield suggest_resuming(copy.host if schedule_host == self.vm.node else "")

    def _find_host_block(self, copy: VmCopy) -> NodeConfig | None:
        return next((block for block in self.context.config.nodes if block.home == copy.host), None)

    def _choose_storage(self, copy: VmCopy, block: NodeConfig | None, edits: dict[str, str]) -> str:
        """Return the storage that the block has after the edits, or "" to keep that of the backup."""
        if host_block := self._find_host_block(copy):
            return host_block.disk_storage
        if block is None:
            return ""
        return edits.get(block.key("IMG_STORAGE")) or edits.get(block.key("STORAGE")) or block.disk_storage

    def _list_commands(self, copy: VmCopy, storage: str, *, stays_off: bool) -> Iterator[str]:
        """Yield the commands for the copy's host. The VM keeps its VMID. Source: pmxcfs.adoc, "Recovery"."""
        vm = self.vm
        file = f"/etc/pve/nodes/{vm.node}/qemu-server/{vm.vmid}.conf"
        changes = dict.fromkeys([*list_host_devices(vm.config.values), *copy.missing_disks], "")

        # `mv` and the command after it share a line, so that no run of homelab comes between them. That run would
        # recreate the missing VM, or start a VM that is not yet marked as restored.
        if copy.kind is CopyKind.BACKUP:
            restore = ["qmrestore", copy.volume, str(vm.vmid), *(["--storage", storage] if storage else [])]
            yield f"mv {file} /root/{self._name}.conf && {shlex.join(restore)}"
            changes = {key: "" for key in changes if not DRIVE_KEY.fullmatch(key)}  # qmrestore creates or omits them
        else:
            move = f"mv {file} /etc/pve/nodes/{copy.host}/qemu-server/"
            # A new generation marks the VM as restored, as qmrestore does.
            yield f"{move} && qm set {vm.vmid} --vmgenid 1" if stays_off else move
            if drive := copy.missing_cloud_init:
                # A start creates it too, but qemu-server 9.2.6 first waits five minutes for its ZFS device.
                yield f"pvesm alloc {drive.storage} {vm.vmid} vm-{vm.vmid}-cloudinit 4M"

        if available := sorted(bridge.name for bridge in or_none(lambda: self.context.pve.bridges(copy.host)) or ()):
            host_block = self._find_host_block(copy)
            bridges = [network.partition(".")[0] for network in host_block.bridges] if host_block else available[:1]
            changes |= list_card_changes(vm.config, available, bridges)
        if changes:
            yield format_qm_set(vm.vmid, changes)

        if not stays_off:
            yield f"qm start {vm.vmid}"

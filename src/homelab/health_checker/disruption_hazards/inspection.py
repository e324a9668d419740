"""The facts about one step that the hazard checks share."""

from collections.abc import Sequence
from dataclasses import dataclass
from functools import cached_property

from homelab.context import Context
from homelab.health_checker.findings.attached_os import find_attached_os, read_guest_disks
from homelab.k3s_manager import K3sManager
from homelab.model import K3sFacts, K3sNode, VmConfig
from homelab.model.settings import NodeConfig
from homelab.planning.disruption.hazards import Disruption, Effect
from homelab.planning.options.option_rules import with_edits
from homelab.planning.os_disks.attached_os import AttachedOs, GuestDisk


@dataclass
class Inspection:
    """A step, with the facts that several hazards need. Each is read on first use, which may raise Failed."""

    context: Context
    k3s: K3sManager
    step: Disruption
    earlier_steps: Sequence[Disruption] = ()
    """The steps on other VMs that the same plan takes first."""

    @cached_property
    def cluster(self) -> K3sFacts:
        """The last observation of k3s, or a new one if there has been none."""
        facts = self.k3s.last_facts
        # A new K3sManager starts with facts that have no problem and no nodes, which would pass for an empty cluster.
        is_unobserved = facts.is_known and not facts.nodes
        return self.k3s.observe() if is_unobserved else facts

    @property
    def member(self) -> K3sNode | None:
        return self.cluster.node_of(self.step.vm)

    @property
    def block(self) -> NodeConfig | None:
        """The VM's block in `.env`, or None for any other machine."""
        name = self.step.vm.config.name.lower()
        return next((block for block in self.context.config.nodes if block.vm_name == name), None)

    @property
    def depends_on_drain(self) -> bool:
        """Whether the step drains the node and needs that to succeed. An upgrade continues if its drain fails."""
        step = self.step
        if step.effect in (Effect.START, Effect.RESET, Effect.STOP_PODS) or not (step.drains and step.vm.is_running):
            return False
        member = self.member
        if member is None or not member.is_ready:
            return False
        return step.effect is Effect.DELETE or self.cluster.can_move_pods({member.name})

    @cached_property
    def running_config(self) -> VmConfig:
        """The VM's configuration without its pending changes."""
        return self.context.pve.vm_config(self.step.vm.node, self.step.vm.vmid, is_current=True)

    @property
    def next_config(self) -> VmConfig:
        """The configuration with which the VM starts after the step."""
        return with_edits(self.step.vm.config, self.step.values)

    @cached_property
    def guest_disks(self) -> Sequence[GuestDisk]:
        """The disks as the VM's OS sees them, or none if it cannot be asked."""
        return read_guest_disks(self.k3s, self.block, self.step.vm)

    @cached_property
    def attached_systems(self) -> list[AttachedOs]:
        """The disks that could win the VM's next boot against its OS disk."""
        vm = self.step.vm
        # A rebuild's values remove the OS disk, and find_attached_os finds nothing in a VM that has none.
        values = {key: value for key, value in self.step.values.items() if key not in vm.config.boot_drives}
        config = self.running_config if self.step.effect is Effect.REBOOT else with_edits(vm.config, values)
        return find_attached_os(self.context, vm._replace(config=config), lambda: self.guest_disks)

"""What every health check is given."""

from dataclasses import dataclass, field

from homelab.clients.proxmox.backups import LastBackup, find_backup_jobs, find_last_backup
from homelab.clients.proxmox.parsers import BackupJob
from homelab.context import Context
from homelab.health_checker.checker import RECENT_BOOT_S
from homelab.k3s_manager import K3sManager
from homelab.k3s_manager.cluster.parsers import KubeObject
from homelab.k3s_manager.workloads.pod_health import is_in_service
from homelab.model import NodeFacts, Plan, VmFacts
from homelab.runtime.shared_reads import SharedReads


@dataclass(frozen=True)
class Survey:
    """The cluster as a command has last seen it."""

    context: Context
    k3s: K3sManager
    plan: Plan
    """After a run, `plan.k3s` and the `vm` of each block are current. All else is from before the run."""
    reads: SharedReads = field(default_factory=SharedReads)
    """What the checks have read, for a command that also shows it."""

    @property
    def nodes(self) -> list[NodeFacts]:
        """Every enabled block of `.env` whose VM was found, even if the command names other VMs."""
        return [node for node in self.plan.all_facts if node.config.is_enabled and node.vm]

    @property
    def running(self) -> list[NodeFacts]:
        return [node for node in self.nodes if node.found.is_running]

    @property
    def vms(self) -> list[VmFacts]:
        return [node.found for node in self.nodes]

    @property
    def unseen(self) -> frozenset[str]:
        """The labels of the VMs that are unreachable, off, locked, cordoned, or not Ready for long enough."""

        def is_settled(vm: VmFacts) -> bool:
            member = self.plan.k3s.node_of(vm)
            if member and not is_in_service(member, self.context.clock.now()):
                return False
            is_up = vm.is_running and vm.status.uptime_s >= RECENT_BOOT_S
            return is_up and not vm.status.lock and not self.plan.k3s.has_lost(vm)

        enabled = (node for node in self.plan.all_facts if node.config.is_enabled)
        return frozenset(node.label for node in enabled if not (node.vm and is_settled(node.vm)))

    def list_objects(self, path: str) -> list[KubeObject]:
        """Return the objects at a path of the Kubernetes API, which is read once for all checks. Raises Failed."""
        return self.reads.get(path, lambda: self.k3s.list_objects(path))

    def read_last_backup(self, vm: VmFacts) -> LastBackup:
        return self.reads.get(f"last backup of {vm.vmid}", lambda: find_last_backup(self.context.pve, vm))

    def read_backup_jobs(self) -> dict[int, tuple[BackupJob, ...]] | None:
        """Return the jobs that back up each VM, by VMID, or None if they cannot be read."""
        vms = [node.vm for node in self.plan.all_facts if node.vm]
        return self.reads.get("backup jobs", lambda: find_backup_jobs(self.context.pve, vms))

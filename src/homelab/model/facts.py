"""What a run finds out about each node and its VM before it plans."""

from __future__ import annotations

from dataclasses import dataclass, field
from enum import Enum, auto
from typing import NamedTuple

from homelab.errors import Problem
from homelab.model.history import Past
from homelab.model.k3s import DeletionRisks, K3sFacts
from homelab.model.proxmox import PAUSE_TASKS, STOP_TASKS, TAG_KEEP, TaskRow, VmConfig, VmFacts
from homelab.model.settings import NodeConfig


class Verdict(Enum):
    """The state of a node's VM."""

    HEALTHY = "healthy"
    JOINING = "joining"
    STOPPED = "stopped"
    PAUSED = "paused"
    UNKNOWN = "unknown"
    UNFINISHED = "unfinished"
    ABSENT = "absent"
    UNREACHABLE = "unreachable"


GRACE_AFTER_BOOT_S = 600
"""For so long after a host's boot, its storages may still be coming up, and Proxmox may still be starting VMs."""


MOST_CLOCK_DIFFERENCE_S = 300
"""Between a host and this machine. With more, it is unknown what happened first on the host."""


class StartFailure(NamedTuple):
    """Why a VM's last start failed. `is_outside_vm`: the VM may be well, since something on its host was missing."""

    why: str
    is_outside_vm: bool


class PowerHistory(NamedTuple):
    """When the host and the VM were last started, in the host's Unix time; None if unknown.

    `has_never_run`: the task list shows the VM's creation and no start since. `last_power_task`: the newest finished
    task that started or stopped a VM that is off; a shutdown from inside the guest leaves none. `is_unused`: it was
    made, cloned or restored, and not started since. `has_old_disks`: it was restored or rolled back, and not started
    since. `clock_trouble`: why the times do not tell what happened first.
    """

    host_uptime_s: int | None = None
    host_boot_time: int | None = None
    last_vm_start_time: int | None = None
    has_never_run: bool = False
    last_power_task: TaskRow | None = None
    is_unused: bool = False
    start_failure: StartFailure | None = None
    clock_trouble: str = ""
    has_old_disks: bool = False

    @property
    def host_booted_after_vm(self) -> bool:
        """True if unknown, so that the VM is started rather than replaced."""
        if self.clock_trouble or self.host_boot_time is None or self.last_vm_start_time is None:
            return True
        return self.host_boot_time > self.last_vm_start_time

    @property
    def was_switched_off(self) -> bool:
        """Did a task stop or pause it last? Else it crashed, or was shut down from inside."""
        return self.last_power_task is not None and self.last_power_task.kind in STOP_TASKS | PAUSE_TASKS

    @property
    def was_stopped_since_boot(self) -> bool:
        """Was it switched off, and has its host been up since? False if unknown, so that the VM is started."""
        task = self.last_power_task
        booted_at = self.host_boot_time
        if task is None or task.kind not in STOP_TASKS or booted_at is None:
            return False
        return task.start_time > booted_at and is_same_boot(task, booted_at)

    def was_worked_on_since(self, our_time: float) -> bool:
        """Has anybody started or stopped it since this time of this machine? True if unknown."""
        task = self.last_power_task
        is_later = task is not None and task.start_time > our_time + MOST_CLOCK_DIFFERENCE_S
        return is_later or self.clock_trouble != ""


def is_same_boot(task: TaskRow, host_boot_time: float) -> bool:
    """Does what the task's UPID says of its host's boot agree with this time?"""
    then = task.host_booted_at
    return then is None or abs(then - host_boot_time) <= MOST_CLOCK_DIFFERENCE_S


class Guard(NamedTuple):
    """A reason not to delete a VM, and how to resolve it.

    --force-replace overrides neither absolute guards nor those of k3s; `delete_vm --force` overrides the latter, but
    not those about data, which only --allow-data-loss does. `is_missing_disk`: the VM cannot start either.
    `may_leave`: it is one of two healthy etcd voters, and could leave etcd while it runs.
    """

    sentence: str
    cure: str
    is_absolute: bool = False
    is_of_k3s: bool = False
    is_data: bool = False
    is_missing_disk: bool = False
    may_leave: bool = False


@dataclass(frozen=True, slots=True)
class Attachments:
    """What belongs to a VM besides its config. None: could not be read, which forbids deleting.

    `current_config` leaves out pending changes: a disk to be detached at the next start would still be destroyed now.
    `missing_disks` are not listed by their storage, which may just not be mounted.
    """

    has_snapshots: bool | None = False
    firewall: tuple[str, ...] | None = ()
    acl_paths: tuple[str, ...] | None = ()
    replication_jobs: tuple[str, ...] | None = ()
    current_config: VmConfig | None = field(default_factory=lambda: VmConfig({}))
    missing_disks: tuple[str, ...] | None = ()
    runs_homelab: bool = False


class Stakes(NamedTuple):
    """What is at stake if a VM is deleted or gets another system; guards turns it into reasons.

    `keeps_member`: its k3s would go on as the member that it is. `is_begun`: an earlier run has checked the guards, and
    begun. `has_new_cluster`: an earlier run has begun to create the cluster on it. `may_read_old_disk`: it has a data
    disk, and a new system could fetch the rest from the old one's. `unread_names`: why another VM may have its name.
    """

    attached: Attachments
    risks: DeletionRisks
    keeps_member: bool = False
    is_begun: bool = False
    has_new_cluster: bool = False
    may_read_old_disk: bool = False
    unread_names: Problem | None = None


class DataMigration(Enum):
    """How the k3s data of a single-disk VM survives a rebuild."""

    NONE = auto()
    """Nothing is migrated: the VM has a data disk, or it joins as a new k3s node."""
    LIVE = auto()
    """The data is moved to a data disk while the old OS runs."""
    FROM_OLD_DISK = auto()
    """The old OS turned out to be unusable, so the new one copies the data from the old disk."""
    DISCARD = auto()
    """The data could not be moved, and --force-replace gave it up."""


class NodeFacts(NamedTuple):
    """One configured node and its VM as observed.

    `is_changeable`: the VM is on this node, no task works on it, and the cluster has quorum; only checked for VMs that
    may be started or deleted, as are the `stakes`. The plan makes `guards` of those, and `overridden` of what an option
    overrides. `test_vms` are the VMIDs of start tests that a killed run left behind. `may_be_off`: the node is off, and
    that is no failure.
    `has_stale_etcd_data`: the VM is one of several etcd members, and came back from a backup or snapshot. Its OS must
    not be started, because k3s would undo writes that the cluster has confirmed.
    """

    config: NodeConfig
    verdict: Verdict
    reason: str
    cure: str = ""
    vm: VmFacts | None = None
    power: PowerHistory = PowerHistory()
    guards: tuple[Guard, ...] = ()
    overridden: tuple[Guard, ...] = ()
    past: Past = Past()
    is_changeable: bool = False
    test_vms: tuple[int, ...] = ()
    may_be_off: bool = False
    data_migration: DataMigration = DataMigration.NONE
    stakes: Stakes | None = None
    has_stale_etcd_data: bool = False

    @property
    def name(self) -> str:
        return self.config.name

    @property
    def moves_data(self) -> bool:
        """Return True if a rebuild first tries to migrate the VM's k3s data to a data disk."""
        return self.data_migration is not DataMigration.NONE

    @property
    def is_being_replaced(self) -> bool:
        """Is this the old VM of an unfinished replacement?"""
        begun = self.past.replacing
        return begun is not None and self.vm is not None and begun.uuid == self.vm.config.uuid

    @property
    def keeps_member(self) -> bool:
        return self.stakes is not None and self.stakes.keeps_member

    @property
    def is_half_made(self) -> bool:
        """Did an earlier run not finish making the VM, so that there is nothing in it to keep?"""
        return self.verdict is Verdict.UNFINISHED and self.past.rebuild is None

    @property
    def is_down(self) -> bool:
        return self.verdict in (Verdict.STOPPED, Verdict.PAUSED)

    @property
    def is_kept_off(self) -> bool:
        """Is the VM down, and has it the tag homelab-keep? Then it is not started, even if it cannot be replaced."""
        return self.is_down and TAG_KEEP in self.found.config.tags

    @property
    def is_off(self) -> bool:
        """Is the VM stopped or paused, whatever its verdict? Unfinished ones do not count.

        One that is kept off has no such status during its backup, but the verdict.
        """
        if self.vm is None or self.verdict is Verdict.UNFINISHED:
            return False
        return self.is_down or self.vm.status.status == "stopped" or self.vm.status.qmpstatus == "paused"

    @property
    def found(self) -> VmFacts:
        """The VM; raises ValueError if there is none."""
        if self.vm is None:
            raise ValueError(f"{self.name} has no VM ({self.verdict.value})")
        return self.vm

    @property
    def vm_title(self) -> str:
        """Such as `VM k3s-vm-pve1 (vmid=107)`."""
        return self.vm.title if self.vm else f"VM {self.config.vm_name}"


class Facts(NamedTuple):
    """Everything observed before planning."""

    nodes: tuple[NodeFacts, ...]
    k3s: K3sFacts

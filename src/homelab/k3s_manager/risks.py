"""Asks the cluster what it would lose with a VM, or with its system, and remembers which folders have to move."""

from __future__ import annotations

from homelab.data_disk import FOLDERS, is_in_use
from homelab.k3s_manager.cluster import Servers
from homelab.model import DeletionRisks, K3sFacts, VmFacts
from homelab.state import notes


class Risks:
    """bound_data is imported late: a run with nothing to do does not need it."""

    def __init__(self, servers: Servers) -> None:
        self._servers = servers
        self._to_move: dict[str, set[str]] = {}

    def of_deleting(self, vm: VmFacts, facts: K3sFacts) -> DeletionRisks:
        """What the cluster would lose if this VM were deleted: local data, its vote in etcd."""
        from homelab.k3s_manager.bound_data import read_deletion_risks

        return read_deletion_risks(self._servers, vm, facts)

    def of_new_system(self, vm: VmFacts, facts: K3sFacts, *, may_read_old_disk: bool = False) -> DeletionRisks:
        """What the cluster would miss if this VM kept only its data disk: local data elsewhere.

        `folders_to_move` do not count. To move them takes a system that runs, or one whose disk the next can read;
        one without a data disk is started.
        """
        from homelab.k3s_manager.bound_data import read_deletion_risks

        may_move = vm.is_running or may_read_old_disk or not is_in_use(vm.config)
        kept = FOLDERS if may_move else (*FOLDERS, *sorted(notes.read(vm.config).host_paths))
        risks = read_deletion_risks(self._servers, vm, facts, kept, may_move=may_move)
        if not may_move:
            return risks
        self._to_move.setdefault(vm.config.uuid, set()).update(risks.movable)
        return risks._replace(movable=())

    def folders_to_move(self, vm: VmFacts) -> tuple[str, ...]:
        """The folders of pods that `of_new_system` has left out in this run: they have to get to the data disk."""
        return tuple(sorted(self._to_move.get(vm.config.uuid, ())))

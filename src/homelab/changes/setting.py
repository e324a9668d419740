"""The interface that each kind of setting implements."""

from collections.abc import Iterable, Sequence

from homelab.context import Context
from homelab.errors import Problem
from homelab.k3s_manager import K3sManager
from homelab.model import NodePlan, Outcome, Plan, Status
from homelab.model.change import Change
from homelab.model.plan import VmChange
from homelab.model.settings import Role


class Setting:
    """One kind of setting. Most override only `find`, `list_for_new_node` and `apply_to`.

    Except in `find`, a method gets a plan that has only this setting's changes.
    """

    keys: tuple[str, ...]
    """The keys of this setting's changes, without the number of the block."""

    def __init__(self, context: Context, k3s: K3sManager) -> None:
        self.context = context
        self.k3s = k3s

    def owns(self, change: Change) -> bool:
        return change.key.rstrip("_0123456789") in self.keys

    def find(self, _plan: Plan, /) -> Iterable[VmChange]:
        """Compare the existing VMs with `.env`. Every run calls this, so send no request for a key that is unset."""
        return ()

    def list_for_new_node(self, _vm: NodePlan, _role: Role, /) -> Iterable[Change]:
        """Return what a VM gets when it joins k3s. This is only shown, because the join itself applies it."""
        return ()

    def check(self, plan: Plan, /) -> Iterable[VmChange]:
        """Return the changes with the details and refusals that take requests to find out. Read-only.

        This is called before changes are shown or confirmed, and never before a repair.
        """
        return plan.changes

    def apply(self, plan: Plan, /) -> bool:
        """Make the changes, report an outcome for each VM, and return False if one is a failure.

        A failure is reported for the whole cluster.
        """
        outcomes: list[Outcome] = []
        for vm in plan.changed_vms:
            own = self.apply_to(vm)
            self.context.report.add(own)
            outcomes += own
        return all(outcome.status is not Status.FAILED for outcome in outcomes)

    def apply_to(self, node_plan: NodePlan, /) -> Sequence[Outcome]:
        """Make the changes of one VM, and return its outcomes."""
        raise NotImplementedError(f"{type(self).__name__} cannot apply {node_plan.changes}")

    def identify_goal(self, plan: Plan, /) -> list[str]:
        """Return the wanted values, by which a resumed run recognizes the backup that was taken for them."""
        return sorted({f"{change.key}={change.new}" for _, change in plan.changes})

    def review(self, _plan: Plan, /) -> Problem | None:
        """Return a warning about the setting as a whole. Each pass calls this once, even if nothing differs."""
        return None

    @property
    def is_lost_with_os(self) -> bool:
        """Whether a new or rebuilt VM may lack the setting, so that `find` has to look again afterwards."""
        return False

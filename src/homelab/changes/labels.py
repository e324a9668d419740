"""K3S_LABELS_n: sets labels through the Kubernetes API. A label that is removed from `.env` stays on the node."""

from collections.abc import Iterator, Mapping

from homelab.changes.setting import Setting
from homelab.model import NodePlan, Plan
from homelab.model.change import Approval, Change
from homelab.model.plan import VmChange
from homelab.model.settings import NodeConfig, Role

KEY = "K3S_LABELS"


def compare(config: NodeConfig, current: Mapping[str, str]) -> Iterator[Change]:
    """Yield a change for each label in `.env` that a node with the `current` labels lacks."""
    for name, value in config.labels:
        if current.get(name) != value:
            old = f"{name}={current[name]}" if name in current else ""
            new = f"{name}={value}"
            yield Change(config.key(KEY), "label", old, new, approval=Approval.AUTOMATIC, fails_status=True)


class Labels(Setting):
    """The labels of each VM's k3s node."""

    keys = (KEY,)

    def find(self, plan: Plan) -> list[VmChange]:
        return [(vm, change) for vm, node in plan.members for change in compare(vm.config, node.labels)]

    def list_for_new_node(self, vm: NodePlan, _role: Role) -> Iterator[Change]:
        return compare(vm.config, {})

    def apply(self, plan: Plan) -> None:
        for vm in plan.changed_vms:
            self.context.report.add(self.k3s.members.set_values(vm, "label", [change.new for change in vm.changes]))

"""K3S_VERSION: shows the release that a new cluster gets. Only `upgrade` changes that of a running one."""

from homelab.changes.setting import Setting
from homelab.model import NodePlan, Plan
from homelab.model.change import Change
from homelab.model.plan import VmChange
from homelab.model.settings import Role

KEY = "K3S_VERSION"


class K3sRelease(Setting):
    """The k3s version of a new cluster."""

    keys = (KEY,)

    def list_for_new_node(self, _vm: NodePlan, _role: Role) -> list[Change]:
        config = self.context.config.k3s
        return [Change(KEY, "k3s version", "", config.version or "stable")] if config.is_new_cluster else []

    def check(self, plan: Plan) -> list[VmChange]:
        version = self.k3s.joining.releases.version_for_new_cluster()
        return [(vm, change._replace(new=version)) for vm, change in plan.changes]

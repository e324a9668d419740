"""K3S_VERSION: shows the release that a new cluster gets. Only `upgrade` changes that of a running one."""

from homelab.changes.setting import Setting
from homelab.errors import Problem, or_none, run_hint
from homelab.k3s_manager.cluster.server import parse_version
from homelab.model import K3sFacts, NodePlan, Plan
from homelab.model.change import Change
from homelab.model.plan import VmChange
from homelab.model.settings import Role
from homelab.runtime.invocation import command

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

    def review(self, plan: Plan) -> Problem | None:
        return suggest_upgrade(self.context.config.k3s.version, plan.k3s) if self.context.is_dry_run else None


def suggest_upgrade(wanted: str | None, k3s_facts: K3sFacts) -> Problem | None:
    """Return a warning if K3S_VERSION is newer than the release of every server."""
    running = [node.version for node in k3s_facts.nodes if node.is_server]
    if not (wanted and running and or_none(lambda: parse_version(wanted) > max(map(parse_version, running)))):
        return None
    return Problem(
        "a run does not upgrade k3s",
        f"{KEY} is {wanted}, but the cluster runs {min(running, key=parse_version)}",
        run_hint("To upgrade the cluster, run:", command("upgrade", "--to", wanted)),
    )

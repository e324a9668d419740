"""K3S_AIRGAP_IMAGES for a node that was installed without it. Installing or upgrading k3s copies the images anyway."""

from homelab.context import Context
from homelab.errors import Failed, run_hint
from homelab.k3s_manager.manager import K3sManager
from homelab.model import NodePlan, Outcome, Status, VmFacts
from homelab.runtime.invocation import command
from homelab.state.records import pod_probes


def supply_after_failed_probe(context: Context, k3s: K3sManager, plan: NodePlan, vm: VmFacts) -> tuple[Outcome, ...]:
    """Copy k3s' container images to a node that has failed to run a pod, if `.env` asks for them and it has none."""
    config = context.config
    if not config.k3s.is_airgapped or config.request.is_unattended:
        return ()
    node = k3s.last_facts.node_of(vm)
    if node is None or not pod_probes.has_failed(context.journal, vm.config.uuid):
        return ()
    try:
        shell = k3s.data_disks.ensure_mounted(plan.config, vm)
        if not k3s.joining.releases.copy_missing_images_to(shell, node.name, node.version):
            return ()
    except Failed as error:
        return (Outcome.failed(plan.label, error.problem),)
    cure = run_hint("To restart it now, run:", command("restart", plan.config.vm_name))
    what = f"{node.name} now has k3s' container images"
    return (Outcome(plan.label, Status.CHANGED, what, "k3s imports them when it starts", cure),)

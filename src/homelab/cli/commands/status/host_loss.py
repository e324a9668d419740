"""Says what keeps working if a host is lost, in a cluster whose API does. Pure."""

from collections.abc import Sequence

from homelab.k3s_manager.workloads.system_pods import DNS, INGRESS, SERVICELB_PODS, Spread
from homelab.k3s_manager.workloads.system_replicas import KEY
from homelab.model.replica_counts import ALL_NODES, format_replicas


def describe_survival(
    spreads: Sequence[Spread], replicas: int | None, machine: str, *, has_shared_address: bool
) -> list[str]:
    """Return the promise, and a second line if it has a caveat. `machine` is `host` or `server`.

    Nothing is promised for a service whose pods were not found, such as another ingress controller.
    """
    promise = f"survives the loss of one {machine}"
    if weak := [spread for spread in spreads if not spread.survives_host_loss]:
        services = list(dict.fromkeys(spread.group.service for spread in weak))
        caveat = f"{' and '.join(services)} {'do' if services[1:] else 'does'} not{_explain(weak, replicas)}"
        return [f"the API {promise}", caveat]
    found = {spread.group.service for spread in spreads if spread.group is not SERVICELB_PODS}
    if unknown := [service for service in (DNS, INGRESS) if service not in found]:
        return [f"the API {promise}", f"{' and '.join(unknown)} {'were' if unknown[1:] else 'was'} not checked"]
    # ServiceLB serves apps at the nodes' own addresses, whereas another load balancer brings its own.
    if not has_shared_address and any(spread.group is SERVICELB_PODS for spread in spreads):
        return [promise, "but the address of your apps does not; that needs K3S_VIP"]
    return [promise]


def _explain(weak: Sequence[Spread], replicas: int | None) -> str:
    if weak[0].group is SERVICELB_PODS:  # it is listed last, so more replicas would not help
        return ", because ServiceLB is not ready on two hosts"
    if replicas is None or replicas == 1:
        return f"; set {KEY}={ALL_NODES} in .env"
    return f" yet, despite {KEY}={format_replicas(replicas)}"

"""Says whether DNS and ingress survive the loss of a host, in a cluster whose Kubernetes API survives it. Pure."""

from collections.abc import Sequence

from homelab.k3s_manager.workloads.system_pods import DNS, INGRESS, SERVICELB_PODS, Spread
from homelab.k3s_manager.workloads.system_replicas import KEY
from homelab.model.replica_counts import ALL_NODES, format_replicas


def describe_survival(
    spreads: Sequence[Spread], replicas: int | None, machine: str, *, has_shared_address: bool
) -> list[str]:
    """Return a line that says what survives, and a second one if there is a caveat.

    `spreads` says where the pods of each system service run, and `machine` is `host` or `server`. Nothing is promised
    for a service whose pods were not found, such as another ingress controller.
    """
    promise = f"survives the loss of one {machine}"

    if weak := [spread for spread in spreads if not spread.survives_host_loss]:
        services = list(dict.fromkeys(spread.group.service for spread in weak))
        caveat = f"{' and '.join(services)} {'do' if len(services) > 1 else 'does'} not{_explain(weak, replicas)}"
        return [f"the API {promise}", caveat]

    checked = {spread.group.service for spread in spreads if spread.group is not SERVICELB_PODS}
    if unknown := [service for service in (DNS, INGRESS) if service not in checked]:
        return [f"the API {promise}", f"{' and '.join(unknown)} {'were' if len(unknown) > 1 else 'was'} not checked"]

    # ServiceLB serves apps at the nodes' own addresses, whereas another load balancer brings its own.
    if not has_shared_address and any(spread.group is SERVICELB_PODS for spread in spreads):
        return [promise, "but the address of your apps does not; that needs K3S_VIP"]
    return [promise]


def _explain(weak: Sequence[Spread], replicas: int | None) -> str:
    """Return the end of the sentence "DNS does not", which gives the reason or the cure."""
    # ServiceLB is the last group, so it comes first only if no other is weak. More replicas would not help then.
    if weak[0].group is SERVICELB_PODS:
        return ", because ServiceLB is not ready on two hosts"
    if replicas is None or replicas == 1:
        return f"; set {KEY}={ALL_NODES} in .env"
    return f" yet, despite {KEY}={format_replicas(replicas)}"

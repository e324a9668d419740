"""The values of K3S_SYSTEM_REPLICAS."""

MAX_SYSTEM_REPLICAS = 9
ALL_NODES = "all"
ON_ALL_NODES = 5000
"""The number that `all` stands for. No Kubernetes cluster has more nodes, and each node gets at most one pod."""


def format_replicas(replicas: int) -> str:
    """Return the value as it is written in `.env`."""
    return ALL_NODES if replicas == ON_ALL_NODES else str(replicas)

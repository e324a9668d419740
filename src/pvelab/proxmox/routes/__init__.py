"""The API's methods by area; importing this package declares them all."""

from pvelab.proxmox.routes import (
    access,
    backup_jobs,
    cluster,
    content,
    disks,
    guests,
    hardware,
    nodes,
    pools,
    resources,
    storage,
    tasks,
    transfer,
)
from pvelab.proxmox.routes.call import ROUTES, Call, Route

__all__ = [
    "ROUTES",
    "Call",
    "Route",
    "access",
    "backup_jobs",
    "cluster",
    "content",
    "disks",
    "guests",
    "hardware",
    "nodes",
    "pools",
    "resources",
    "storage",
    "tasks",
    "transfer",
]

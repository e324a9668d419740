"""Combines the settings in `.env` with those of the cluster, for every VM on which k3s is installed. Pure."""

from typing import NamedTuple

from homelab.k3s_manager.cluster import roles
from homelab.k3s_manager.cluster.shared_config import SharedServerConfig
from homelab.k3s_manager.service.install import JoinConfig
from homelab.model.k3s_args import Flags
from homelab.model.settings import Config, NodeConfig, Role, Secret


class ClusterSettings(NamedTuple):
    """What the cluster decides for a node. The defaults describe the first server of a new cluster."""

    version: str
    script: str
    shared_flags: dict[str, object]
    token: Secret = Secret("")
    server_url: str = ""
    inherited: SharedServerConfig = SharedServerConfig()
    args: Flags | None = None
    """The flags to use instead of those in `.env`."""


def build_join_config(config: Config, node: NodeConfig, host: str, role: Role, cluster: ClusterSettings) -> JoinConfig:
    """Return the k3s configuration of a first server, a joining node or a restored server on this Proxmox node."""
    return JoinConfig(
        name=node.vm_name,
        role=role,
        server_url=cluster.server_url,
        token=cluster.token,
        version=cluster.version,
        script=cluster.script,
        shared_flags=cluster.shared_flags,
        labels=roles.zone_labels(node, host),
        taints=node.taints,
        inherited=cluster.inherited,
        args=config.k3s.args_for(role) if cluster.args is None else cluster.args,
        virtual_ip=config.k3s.virtual_ip,
    )

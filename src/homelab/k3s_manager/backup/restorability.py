"""The checks of `restore` that need only the backup and `.env`. `backup` applies them too. Pure functions."""

from collections.abc import Iterator, Sequence

from homelab.k3s_manager.backup import node_config
from homelab.k3s_manager.backup.manifest import Backup, SavedNode
from homelab.k3s_manager.backup.node_files import NodeFiles
from homelab.model.settings import NodeConfig, Role
from homelab.planning.specification.vm_spec import static_address

NEW_ADDRESS_OPTION = "--new-address"
NO_SERVER_VM = "none of the k3s servers in the backup is a VM in .env"
TAILSCALE = "Tailscale"
SOFTWARE_BY_SETTING = {
    "vpn-auth": TAILSCALE,
    "vpn-auth-file": TAILSCALE,
    "docker": "Docker",
    "container-runtime-endpoint": "an external container runtime",
}
"""The software that a k3s setting relies on and that a new Ubuntu does not have."""


def find_first_server_candidates(backup: Backup, nodes: Sequence[NodeConfig]) -> list[NodeConfig]:
    """Return the VMs that can receive the database, starting with the one that it came from."""
    saved_servers = {server.name for server in backup.servers}
    candidates = (node for node in nodes if node.vm_name in saved_servers and node.role is not Role.AGENT)
    return sorted(candidates, key=lambda node: node.vm_name != backup.manifest.taken_on)


def can_have_old_address(member: SavedNode, address: str | None) -> bool:
    """Return whether a new VM with this static address, or with DHCP for None, can have the member's old address."""
    return address == member.address or (member.vm is not None and address == static_address(member.ip_config))


def find_required_software(node: NodeFiles) -> dict[str, str]:
    """Return the software that the node's k3s needs on its OS, each with the setting that requires it."""
    settings = node.settings()
    return {software: name for name, software in SOFTWARE_BY_SETTING.items() if settings.get(name)}


def describe_missing_software(backup: Backup, node: NodeConfig) -> Iterator[str]:
    """Yield a sentence for each program that a new VM would lack. A setup script is assumed to install them."""
    saved = backup.files_of(node.vm_name)
    if saved and not node.setup_scripts:
        for software, setting in find_required_software(saved).items():
            yield (
                f"k3s on {node.vm_name} needs {software} ({setting}), which a new VM does not have. "
                "To install it automatically, set VM_SETUP_SCRIPT."
            )


def find_warnings(backup: Backup, nodes: Sequence[NodeConfig]) -> Iterator[str]:
    """Yield each reason why the backup could not be restored on new VMs with these settings."""
    what = "This backup cannot be restored with the current settings"
    manifest = backup.manifest
    nodes = [node for node in nodes if node.is_enabled]
    candidates = {node.vm_name: node for node in find_first_server_candidates(backup, nodes)}
    members = [member for member in manifest.members if member.name in candidates]
    if not candidates:
        yield (
            f"{what}: {NO_SERVER_VM}. If {manifest.taken_on} is lost, `restore` shows the settings that create a VM in "
            "its place."
        )
    elif manifest.has_etcd and not any(
        can_have_old_address(member, static_address(candidates[member.name].ip_config)) for member in members
    ):
        key = candidates[members[0].name].key("CLOUD_IP_CONFIG")
        yield f"{what}: a new VM for {members[0].name} would not get its address {members[0].address}. Correct {key}."
    for node in nodes:
        yield from describe_missing_software(backup, node)


def find_omissions(backup: Backup) -> list[str]:
    """Return what the backup contains but a restore leaves out. Raises Failed."""
    adapted = (node_config.adapt(node, node_config.Destination(node.is_server)) for node in backup.nodes)
    return [omission for config in adapted for omission in config.omitted]

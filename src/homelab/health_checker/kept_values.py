"""Reads what is needed to decide which of its values a VM keeps."""

from homelab.context import Context
from homelab.errors import or_none
from homelab.model import NodeFacts, VmConfig
from homelab.model.settings import NodeConfig
from homelab.planning.values import choose_values
from homelab.state import applied_values


def with_resolved_block(context: Context, node: NodeFacts) -> NodeFacts:
    """Return the facts with the values that win. A VM that has never run keeps nothing, because it is created again."""
    if node.vm is None or (node.is_incomplete and node.power.has_never_run):
        return node
    return node._replace(config=resolve_block(context, node.config, node.vm.config, may_get_disk=node.is_changeable))


def resolve_block(context: Context, block: NodeConfig, vm: VmConfig, *, may_get_disk: bool) -> NodeConfig:
    """Return the block with the values that win. Only a storage that `.env` does not name costs a request."""

    def is_storage_usable(name: str) -> bool:
        storages = or_none(lambda: context.pve.storages(block.name)) if may_get_disk else None
        return storages is None or any(
            row.name == name and row.is_active and "images" in row.content for row in storages
        )

    return choose_values(block, vm, applied_values.read(context.state_dir, vm), is_storage_usable)

"""Words the steps and hints that change the blocks of `.env` after a machine is lost. Read-only."""

import json
import shlex
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from ipaddress import ip_address, ip_interface

from homelab.config.block_moves import Destination
from homelab.context import Context
from homelab.errors import run_hint
from homelab.model import BridgeState
from homelab.model.recovery_step import Step, StepKind, edit_settings
from homelab.model.settings import Config, NodeConfig
from homelab.planning.options.option_rules import list_host_devices
from homelab.recovery.host_storages import find_other_storage, get_usual_storage
from homelab.recovery.replacement_blocks import choose_destinations, plan_replacement
from homelab.recovery.surviving_copies import VmCopy


def list_devices(block: NodeConfig) -> list[str]:
    """Return the names of the block's options that would mean other devices on another host."""
    return list_host_devices({option.name: option.value for option in block.options})


def set_values(edits: Mapping[str, str], text: str = "Set these values in .env:") -> list[Step]:
    """Return the step that makes these edits, unless there are none."""
    return [Step(text, (edit_settings(edits),))] if edits else []


def list_edits(
    context: Context, moves: Sequence[tuple[NodeConfig, VmCopy]], edits: Mapping[str, str]
) -> Iterator[Step]:
    """Yield these edits of `.env`, together with those that move the blocks to the hosts of their copies."""
    destinations: dict[int, Destination] = {}
    for host in context.cluster.members if context.cluster else ():
        if arriving := [(block, copy) for block, copy in moves if copy.host == host.name]:
            storages = {
                block.disk_storage: copy.storage
                for block, copy in arriving
                if copy.storage not in ("", get_usual_storage(context, block, host.name))
            }
            destinations |= choose_destinations(context, [block for block, _ in arriving], host, storages)
    yield from set_values({**edits, **plan_replacement(context.config, destinations)} if destinations else edits)

    for block, copy in moves:
        if list_devices(block):
            purpose = f"To move the block of {block.vm_name} to {copy.host}"
            yield Step(describe_device_removal(context, block, purpose), kind=StepKind.PREPARATION)


def describe_device_removal(context: Context, block: NodeConfig, purpose: str) -> str:
    """Return the hint that takes the block's host devices out of `.env`, before the block moves to another host."""
    devices = list_devices(block)
    titles = ", ".join(f"--{name}" for name in devices)
    if any(f"-{name}" in context.config.texts.get("VM_OPTIONS", "").lower() for name in devices):  # all VMs share it
        return (
            f"{purpose}, first move {titles} from VM_OPTIONS to the VM_OPTIONS_n of the other VMs, because it may "
            f"be another device on the new host. Then change {block.key('NODE')} and the other keys of that host."
        )

    key = block.key("VM_OPTIONS")
    kept = [option for option in block.options if option.key == key and option.name not in devices]
    options = " ".join(f"--{option.name} {shlex.quote(option.value)}" for option in kept)
    text = f"{purpose}, set this value in .env. It drops {titles}, which may be another device on the new host:"
    return run_hint(text, f"{key}={json.dumps(options, ensure_ascii=False) if kept else ''}")


def choose_storage(context: Context, block: NodeConfig, host: str, chosen: str = "") -> tuple[NodeConfig, list[Step]]:
    """Return the block with a storage that the host can use, and the step that sets it in `.env` if it is another.

    `chosen` is the storage that has room for the VM's backup.
    """
    storage = chosen or find_other_storage(context, host, block.disk_storage)
    if storage in ("", block.disk_storage):
        return block, []
    has_image_key = context.config.texts.get(block.key("IMG_STORAGE"))  # it overrides STORAGE_n
    text = f"Storage {block.disk_storage} on {host} cannot take {block.vm_name}, so set this value in .env:"
    step = set_values({block.key("IMG_STORAGE" if has_image_key else "STORAGE"): storage}, text)
    return block._replace(disk_storage=storage), step


def describe_new_block(config: Config, name: str, ip_config: str) -> str:
    """Return the hint with a block for a VM that takes the place of the outside server `name`."""
    number = max(node.number for node in config.nodes) + 1
    settings = {
        "NODE": next(iter(config.nodes_in_run or config.nodes)).pve_host,
        "VM_NAME": name,
        "VM_MEMORY": "4G",
        "CLOUD_IP_CONFIG": ip_config,
    }
    lines = (f"{key}_{number}={value}" for key, value in settings.items())
    return run_hint(f"To create a VM that replaces {name}, add these lines to .env:", *lines)


def guess_ip_config(address: str, bridges: Sequence[BridgeState]) -> str:
    """Return the CLOUD_IP_CONFIG for this address, with placeholders if no bridge is in its network."""
    for bridge in bridges:
        with suppress(ValueError):
            network = ip_interface(bridge.cidr).network
            if bridge.gateway and ip_address(address) in network:
                return f"ip={address}/{network.prefixlen},gw={bridge.gateway}"
    return f"ip={address}/PREFIX,gw=ROUTER"

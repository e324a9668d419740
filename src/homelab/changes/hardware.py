"""Lists how the size and network of a VM differ from `.env`, with the command that applies each difference."""

from collections.abc import Iterator

from homelab.changes.setting import Setting
from homelab.errors import run_hint
from homelab.model import GIB, MIB, NET_KEY, Action, NodePlan, Plan, VmConfig, VmFacts, parse_property_string
from homelab.model.change import Approval, Change, Impact
from homelab.model.plan import VmChange
from homelab.model.settings import NodeConfig
from homelab.model.sizes import format_size, parse_size
from homelab.planning.data_disk import find_data_drive, split_disk_size
from homelab.planning.vm_spec import configured_address, find_changed_settings, static_address
from homelab.runtime.invocation import command


class Hardware(Setting):
    """The settings of a VM in Proxmox."""

    keys = ("VM_CORES", "VM_MEMORY", "VM_DISK_SIZE", "NETWORK_IFACES", "CLOUD_IP_CONFIG")

    def find(self, plan: Plan) -> list[VmChange]:
        return [(vm, change) for vm in plan.nodes for change in compare(vm)]


def compare(plan: NodePlan) -> Iterator[Change]:
    """Yield the differences of a VM that homelab has created, and that is on the Proxmox node of its block."""
    vm = plan.facts.vm
    if vm is None or not vm.is_ours or vm.node != plan.name or plan.action is Action.NOTHING or plan.facts.is_half_made:
        return
    config = plan.config
    for key in find_changed_settings(config, vm.config):
        if key != config.key("VM_DISK_SIZE"):
            subject, old, new = _describe_values(config, vm.config)[key]
            approval = Approval.INCLUDED if plan.makes_vm else Approval.OTHER_COMMAND
            cure = run_hint("To apply this now, rebuild the VM:", command("--replace", config.vm_name))
            yield Change(key, subject, old, new, Impact.REBUILD, approval=approval, cure=cure)
        elif not plan.is_write:  # otherwise its disks may be about to change
            yield from _grow_disk(key, config, vm)


def _describe_values(config: NodeConfig, vm: VmConfig) -> dict[str, tuple[str, str, str]]:
    """Return the subject, the VM's value and the value in `.env` for each key that a rebuild applies."""
    cards = [parse_property_string(vm.values[key]) for key in sorted(vm.values) if NET_KEY.fullmatch(key)]
    bridges = [".".join(card[part] for part in ("bridge", "tag") if part in card) for card in cards]
    old_address = configured_address(config, vm) or "DHCP"
    return {
        config.key("VM_CORES"): ("cores", vm.values.get("cores", "1"), str(config.cores)),
        config.key("VM_MEMORY"): ("memory", _format_gib(vm.memory_bytes), _format_gib((config.memory_mib or 0) * MIB)),
        config.key("NETWORK_IFACES"): ("bridges", ",".join(bridges), ",".join(config.bridges)),
        config.key("CLOUD_IP_CONFIG"): ("address", old_address, static_address(config.ip_config) or "DHCP"),
    }


def _grow_disk(key: str, config: NodeConfig, vm: VmFacts) -> Iterator[Change]:
    data_drive = find_data_drive(vm.config)
    if drive := data_drive or vm.config.system_drive:
        size_bytes = split_disk_size(config.disk_bytes).data_gib * GIB if data_drive else config.disk_bytes
        resize = f"qm resize {vm.vmid} {drive.key} {format_size(size_bytes)}"
        yield Change(
            key,
            "data disk" if data_drive else "disk",
            _format_gib(parse_size(drive.options["size"])),
            _format_gib(size_bytes),
            approval=Approval.OTHER_COMMAND,
            cure=run_hint(f"To grow the disk, run on {vm.node}:", resize),
        )


def _format_gib(size_bytes: int) -> str:
    return f"{round(size_bytes / GIB, 3):g} GiB"

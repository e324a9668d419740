"""The bridges, gateway and DNS servers of a VM that keeps its address. A restart changes them."""

from collections.abc import Iterator

from homelab.changes import address
from homelab.changes.vm_setting import VmSetting, by_rebuild, explain_unedited
from homelab.errors import or_none
from homelab.model import NodePlan, VmConfig, parse_property_string
from homelab.model.change import Change, Impact, VmEdit
from homelab.model.settings import NodeConfig
from homelab.network_validator import resolve_vlans
from homelab.planning.specification.name_servers import gets_network_from_proxmox
from homelab.planning.specification.values import find_card_edits, find_cloud_init_edits, name_network, split_list
from homelab.planning.specification.vm_spec import parse_static_addresses

IP_SUBJECTS = {"ip": "subnet", "gw": "gateway", "ip6": "IPv6 subnet", "gw6": "IPv6 gateway"}


def compare(block: NodeConfig, current: VmConfig) -> Iterator[Change]:
    """Yield the changes. Whatever has to change together with the address is left to address.py."""
    left_to_address = {change.subject for change in address.compare(block, current)}
    cards = find_card_edits(block, current) if block.states("NETWORK_IFACES") else {}
    current_networks = [
        name_network(current.values.get(f"net{position}", "")) for position in range(len(block.bridges))
    ]
    for option, card in cards.items():
        if option != "net0" or "network" not in left_to_address:
            old = name_network(current.values.get(option, ""))
            change = Change(
                block.key("NETWORK_IFACES"), "bridge", old, name_network(card), env_value_name="NETWORK_IFACES"
            )
            yield explain_unedited(_by_restart(change, option, card), block, ",".join(filter(None, current_networks)))

    for change in _compare_cloud_init(block, current, is_moving="address" in left_to_address):
        yield change if gets_network_from_proxmox(current) else by_rebuild(change, block)


def _compare_cloud_init(block: NodeConfig, current: VmConfig, *, is_moving: bool) -> Iterator[Change]:
    """Yield the changes of the subnet, the gateway and the DNS servers. `is_moving` says that the address changes."""
    ip_config = current.values.get("ipconfig0", "")
    if not parse_static_addresses(ip_config):
        return  # DHCP provides the gateway and the DNS servers

    edits = find_cloud_init_edits(block, current)
    if "ipconfig0" in edits and not is_moving:
        for name, subject in IP_SUBJECTS.items():
            old, new = (parse_property_string(text).get(name, "") for text in (ip_config, block.ip_config))
            if old != new:
                change = Change(block.key("CLOUD_IP_CONFIG"), subject, old, new, env_value_name="CLOUD_IP_CONFIG")
                yield explain_unedited(_by_restart(change, "ipconfig0", block.ip_config), block, ip_config)

    if servers := edits.get("nameserver"):
        old, new = (",".join(split_list(text)) for text in (current.values.get("nameserver", ""), servers))
        change = Change("CLOUD_NAMESERVER", "DNS servers", old, new, env_value_name="CLOUD_NAMESERVER")
        yield explain_unedited(_by_restart(change, "nameserver", servers), block, old)


def _by_restart(change: Change, option: str, value: str) -> Change:
    return change._replace(impact=Impact.VM_RESTART, payload=VmEdit({option: value}))


class Network(VmSetting):
    """NETWORK_IFACES_n, CLOUD_NAMESERVER, and the gateway and subnet in CLOUD_IP_CONFIG_n."""

    keys = ("NETWORK_IFACES", "CLOUD_IP_CONFIG", "CLOUD_NAMESERVER")

    def owns(self, change: Change) -> bool:
        return super().owns(change) and change.subject not in address.SUBJECTS

    def compare(self, node_plan: NodePlan, current: VmConfig) -> Iterator[Change]:
        block = node_plan.config
        if find_card_edits(block, current):  # if the bridges cannot be read, the check before the restart says so
            block = or_none(lambda: resolve_vlans(self.context.pve, node_plan.config)) or block
        return compare(block, current)

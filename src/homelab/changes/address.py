"""The changes that give a VM another address: a new static one or, under DHCP, another bridge or VLAN."""

from collections.abc import Iterator

from homelab.changes.vm_setting import VmSetting, by_rebuild, explain_unedited
from homelab.model import NodePlan, VmConfig, parse_property_string
from homelab.model.change import Change
from homelab.model.settings import NodeConfig
from homelab.planning.values import GATEWAY_OF, find_card_edits, name_network
from homelab.planning.vm_spec import static_address

SUBJECTS = ("address", "network")


def describe_addresses(ip_config: str) -> str:
    """Return the addresses in an `ipconfig0` setting, without their prefixes and gateways."""
    properties = parse_property_string(ip_config or "ip=dhcp")
    addresses = (properties[family].partition("/")[0] for family in GATEWAY_OF if family in properties)
    return ", ".join(addresses).replace("dhcp", "DHCP")


def compare(block: NodeConfig, current: VmConfig) -> Iterator[Change]:
    """Yield the changes of the first network card, if they give the VM another address."""
    ip_config = current.values.get("ipconfig0", "")
    old = describe_addresses(ip_config)
    new = describe_addresses(block.ip_config)
    if old != new:
        change = Change(block.key("CLOUD_IP_CONFIG"), "address", old, new, source="CLOUD_IP_CONFIG")
        yield by_rebuild(explain_unedited(change, block, ip_config), block)
    card = find_card_edits(block, current).get("net0") if block.states("NETWORK_IFACES") else None
    if card and (old != new or not static_address(ip_config)):
        network = name_network(current.values.get("net0", ""))
        change = Change(block.key("NETWORK_IFACES"), "network", network, name_network(card), source="NETWORK_IFACES")
        yield by_rebuild(change, block)


class Address(VmSetting):
    """The address of the VM. network.py has the changes to the same keys that leave it as it is."""

    keys = ("CLOUD_IP_CONFIG", "NETWORK_IFACES")

    def owns(self, change: Change) -> bool:
        return super().owns(change) and change.subject in SUBJECTS

    def compare(self, vm: NodePlan, current: VmConfig) -> Iterator[Change]:
        return compare(vm.config, current)

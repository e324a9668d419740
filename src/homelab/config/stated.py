"""Finds out which of a VM's values `.env` states, as opposed to those that are only defaults."""

from collections.abc import Container

from homelab.model.settings import NodeConfig, StatedValues


def list_stated(node: NodeConfig, set_keys: Container[str]) -> StatedValues:
    """Return the stated values of a block. `set_keys` are its keys in `.env`, without their number.

    The texts are stored between runs. They are made from parsed values, so that 16G and 16384 are the same.
    """
    values = {
        "VM_CORES": node.cores,
        "CPU_RATIO": node.cpu_ratio,
        "VM_MEMORY": node.memory_mib,
        "MEMORY_RATIO": node.memory_ratio,
        "VM_CPU_TYPE": node.cpu_type,
        "VM_DISK_SIZE": node.disk_bytes,
        "NETWORK_IFACES": ",".join(node.bridges),
        "CLOUD_IP_CONFIG": ",".join(sorted(node.ip_config.split(","))),
        "CLOUD_NAMESERVER": node.nameserver,
    }
    stated = {name: str(value) for name, value in values.items() if name in set_keys}
    stated["STORAGE"] = node.disk_storage
    stated |= {option.source: option.value for option in node.options}
    return tuple(stated.items())

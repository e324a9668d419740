"""Opens an SSH session to the machine of any Node, whether or not it is a VM configured in `.env`."""

from collections.abc import Callable

from homelab.clients.ssh.shell import Shell
from homelab.context import Context
from homelab.model import K3sNode, NodeFacts, VmFacts
from homelab.model.settings import NodeConfig, is_address
from homelab.state.rollback_progress import RollbackNode


def log_in_to_node(
    context: Context,
    connect: Callable[[NodeConfig, VmFacts], Shell],
    node: K3sNode | RollbackNode,
    managed: NodeFacts | None,
) -> Shell:
    """Return a connected shell on the Node's machine. Raises HomelabError.

    `managed` holds the facts of the Proxmox node in `.env` that hosts this VM, if there is one.
    """
    if managed:
        with context.report.at_work(text=f"connecting to {node.name}"):
            return connect(managed.config, managed.found)
    config = context.config
    listed = [address for address in node.addresses if address in config.k3s.existing_servers]
    address = next(iter([*listed, *filter(is_address, node.addresses)]), node.name)
    shell = context.shells.server(address, config.ssh.guest_port, config.guest.user)
    shell.connect()
    return shell

"""The first login to a new OS, which gets a second boot if it has not set its static address.

At its first boot, Ubuntu 26.04 keeps the DHCP lease of its initramfs, because cloud-init cannot rename a network card
that is in use (https://github.com/canonical/cloud-init/issues/6887). Later boots are not affected.
"""

from collections.abc import Callable
from typing import TypeVar

from homelab.context import Context
from homelab.errors import join_hints
from homelab.guest.access.known_keys import is_first_login
from homelab.guest.access.login import AtOtherAddress, NoSshResponse, VmUnresponsive, has_unfinished_os
from homelab.model import VmFacts
from homelab.model.settings import NodeConfig
from homelab.planning.first_attempt import has_never_answered
from homelab.planning.specification.vm_spec import configured_address
from homelab.state.records import second_boots

T = TypeVar("T")

SHUTDOWN_TIMEOUT_S = 120


def log_in(context: Context, node: NodeConfig, vm: VmFacts, login: Callable[[NodeConfig, VmFacts], T]) -> T:
    """Return the result of `login`. If a new VM stays silent, the error names the keys that may be wrong."""
    try:
        return _log_in_or_boot_again(context, node, vm, login)
    except (NoSshResponse, AtOtherAddress) as error:
        if not has_never_answered(vm.config):
            raise
        hint = (
            f"Check the bridge and VLAN in {node.key('NETWORK_IFACES')}, and the address and gateway in "
            f"{node.key('CLOUD_IP_CONFIG')}. After a correction, run the same command again."
        )
        raise error.reworded(error.what, error.why, join_hints(hint, error.cure)) from error


def _log_in_or_boot_again(
    context: Context, node: NodeConfig, vm: VmFacts, login: Callable[[NodeConfig, VmFacts], T]
) -> T:
    """Return the result of `login`. If a new OS is silent at its static address, restart it once and try again.

    The VM is never forced off, because it may merely be slow, and cloud-init does not repeat an interrupted step.
    """
    pve = context.pve
    try:
        return login(node, vm)
    except (VmUnresponsive, AtOtherAddress):
        address = configured_address(node, vm.config)
        if address is None:
            raise
        vm = pve.vm(vm.node, vm.vmid)
        is_untouched = vm.is_running and has_unfinished_os(vm) and is_first_login(vm)
        if not is_untouched or second_boots.has_had(context.journal, vm):
            raise

        context.interruption.check()
        pve.require_quorum(vm.node)
        context.report.note(f"{vm.title} does not answer at {address} after its first boot, so it is started once more")
        if not pve.request_shutdown(vm.node, vm.vmid, SHUTDOWN_TIMEOUT_S):
            raise

    second_boots.record(context.journal, vm)
    pve.start_vm(vm.node, vm.vmid, timeout_s=context.config.guest.start_timeout_s)
    return login(node, pve.vm(vm.node, vm.vmid))

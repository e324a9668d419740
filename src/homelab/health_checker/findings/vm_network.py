"""Lets each VM test its gateway and DNS, because its node can be Ready without either. Read-only."""

from collections.abc import Callable, Sequence

from homelab.clients.proxmox.neighbours import find_answering_macs
from homelab.clients.ssh.checked import Machine
from homelab.errors import Failed, Problem, or_none
from homelab.guest.network import connectivity
from homelab.health_checker.checker import RECENT_BOOT_S
from homelab.health_checker.findings.survey import Survey, check_each_vm
from homelab.model import NodeFacts, Severity
from homelab.model.health import HealthFinding, HealthKind
from homelab.planning.advice.new_address import suggest_moving_other_device
from homelab.planning.specification.vm_spec import configured_address
from homelab.runtime.clock import pause

ROUTER_RESTART_S = 60
"""A scheduled run tries again after this time, so that a short outage of the router wakes nobody."""
DNS_RETRY_S = 10
DNS_TIMEOUT_S = 3

FindFault = Callable[[Machine], str]
"""Returns what does not work in a VM, or "". Raises Failed."""


def find_cut_off_vms(survey: Survey) -> list[HealthFinding]:
    """Return a finding for each VM that has lost its address or its gateway.

    Without any, raise if a VM could not be asked.
    """
    findings = _find_taken_addresses(survey)
    if findings:
        return findings
    for node, why in _read_gateway_faults(survey):
        name = node.config.vm_name
        cure = f"Check the router, and the bridge and VLAN of the VM on {node.pve_host}."
        problem = Problem(f"{name} is cut off from the network", why, cure)
        findings.append(HealthFinding(HealthKind.VM_NETWORK, name, Severity.ERROR, problem, label=node.label))
    return findings


def _find_taken_addresses(survey: Survey) -> list[HealthFinding]:
    """Return a finding for each VM at whose static address another device answers its host."""
    if not survey.relies_on_guest_agent:  # the VMs answer at their addresses, so the hosts need no login
        return []

    findings = []
    for node in survey.running:
        vm = node.found
        address = configured_address(node.config, vm.config)
        if not address:
            continue
        own_macs = set(vm.config.macs.values())
        macs = find_answering_macs(address, survey.context.pve, vm.node, survey.context.config.ssh.guest_port, own_macs)
        if others := sorted(mac for mac in macs if mac and mac not in own_macs):
            name = node.config.vm_name
            what = f"another device has taken the address of {name}"
            problem = Problem(what, f"{others[0]} answers at {address}", suggest_moving_other_device(address))
            findings.append(HealthFinding(HealthKind.VM_NETWORK, name, Severity.ERROR, problem, label=node.label))
    return findings


def find_failing_dns(survey: Survey) -> list[HealthFinding]:
    """Return one finding for all VMs that cannot resolve a name. Raises Failed if that is unknown."""
    if or_none(lambda: _read_gateway_faults(survey)):
        raise Failed("DNS cannot be judged while a VM is cut off")
    faults = _find_lasting_faults(survey, _find_dns_fault, DNS_RETRY_S)
    if not faults:
        return []
    names = ", ".join(node.config.vm_name for node, _ in faults)
    _, why = faults[0]
    problem = Problem(f"DNS does not work in {names}", why, "Check your DNS server and your internet connection.")
    return [HealthFinding(HealthKind.VM_DNS, "cluster", Severity.WARNING, problem)]


def _find_dns_fault(machine: Machine) -> str:
    if connectivity.resolves_name(machine, DNS_TIMEOUT_S):
        return ""
    return f"the lookup of {connectivity.TEST_NAME} fails, so new pods may not get their images"


def _read_gateway_faults(survey: Survey) -> list[tuple[NodeFacts, str]]:
    return survey.reads.get(
        "gateway faults", lambda: _find_lasting_faults(survey, connectivity.find_gateway_fault, ROUTER_RESTART_S)
    )


def _find_lasting_faults(survey: Survey, find: FindFault, retry_s: float) -> list[tuple[NodeFacts, str]]:
    """Test the VMs that have booted. Only a scheduled run waits for a second attempt, since `status` must be quick."""
    booted = [node for node in survey.running if node.found.status.uptime_s >= RECENT_BOOT_S]
    faults = _find_faults(survey, find, booted)
    if not (faults and survey.context.config.request.is_unattended):
        return faults
    pause(survey.context.clock, retry_s, "checking the network of the VMs again")
    return _find_faults(survey, find, [node for node, _ in faults])


def _find_faults(survey: Survey, find: FindFault, nodes: Sequence[NodeFacts]) -> list[tuple[NodeFacts, str]]:
    def ask(node: NodeFacts) -> tuple[NodeFacts, str] | None:
        if survey.may_run_commands_in(node) and (why := find(survey.reach(node))):
            return node, why
        return None

    return check_each_vm(nodes, ask)

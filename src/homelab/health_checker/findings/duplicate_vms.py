"""Finds the restored copies and clones of the VMs that run, or that start with their host. Read-only."""

from collections.abc import Iterator

from homelab.errors import NotThere, Problem, run_hint
from homelab.health_checker.findings.survey import Survey
from homelab.health_checker.vms.clones import is_copy_of
from homelab.model import MEMBER_TAGS, Severity, VmFacts, VmRow
from homelab.model.health import HealthFinding, HealthKind
from homelab.state.records import seen_vms


def find_duplicate_vms(survey: Survey) -> Iterator[HealthFinding]:
    """Yield a finding for each copy. Any other VM with homelab's tags is read only once a day."""
    context = survey.context
    for row in _list_candidates(survey):
        try:
            other = context.pve.vm(row.node, row.vmid)
        except NotThere:
            continue

        original = next((vm for vm in survey.vms if is_copy_of(other.config, vm.config)), None)
        is_running = not other.status.is_powered_off  # unlike the listing, this is not fooled by a backup
        if original and (is_running or other.config.starts_on_boot):
            yield _describe(row._replace(name=other.config.name, is_running=is_running), original)
        elif not context.is_dry_run:
            seen_vms.record_harmless(context.journal, row)


def _list_candidates(survey: Survey) -> Iterator[VmRow]:
    """Yield the VMs with homelab's tags that may be copies.

    This leaves out the VMs that are k3s nodes, and those with the name of a block, which have their own warning.
    """
    context = survey.context
    names = {block.vm_name for block in context.config.nodes} | {node.name for node in survey.plan.k3s.nodes}
    own_vmids = {vm.vmid for vm in survey.vms}  # the listing may lack their names
    for row in context.pve.listed_vms:
        is_other_member = MEMBER_TAGS & row.tags and row.name.lower() not in names and row.vmid not in own_vmids
        is_readable = not (row.is_container or row.is_abandoned or context.is_offline(row.node))
        if is_other_member and is_readable and not seen_vms.was_harmless(context.journal, row):
            yield row


def _describe(row: VmRow, original: VmFacts) -> HealthFinding:
    state = "is running" if row.is_running else f"starts when {row.node} boots"
    steps = [f"qm stop {row.vmid}"] if row.is_running else []
    steps.append(f"qm set {row.vmid} --onboot 0")
    problem = Problem(
        f"VM {row.vmid} ({row.name}) is a copy of {original.config.name}, and {state}",
        "it has the k3s identity of the original, so it must never run beside it",
        run_hint(f"To keep it off, run on {row.node}:", " && ".join(steps)),
    )
    severity = Severity.ERROR if row.is_running else Severity.WARNING
    return HealthFinding(HealthKind.DUPLICATE_VM, f"VM {row.vmid}", severity, problem)

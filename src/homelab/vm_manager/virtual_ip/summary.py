"""Describes the virtual IP for `plan`, `status` and `doctor`. Read-only."""

from collections.abc import Iterator, Sequence
from typing import NamedTuple

from homelab.context import Context
from homelab.errors import HomelabError, Problem, run_hint
from homelab.k3s_manager import K3sManager
from homelab.model import Finding, K3sFacts, Outcome, Plan, Severity, Status
from homelab.planning.virtual_ip import Member, VirtualIpPlan
from homelab.report.json_output import problem_to_json
from homelab.runtime.invocation import command
from homelab.vm_manager.virtual_ip import checks, inventory
from homelab.vm_manager.virtual_ip.inventory import Holders

CLUSTER = "k3s"
"""The name under which results for the whole cluster are reported."""


def names_of(members: Sequence[Member]) -> str:
    return ", ".join(member.name for member in members)


def describe_changes(changes: VirtualIpPlan) -> list[str]:
    """Return what a run would do, as phrases that start with a verb."""
    phrases = []
    if changes.restart:
        phrases.append(
            f"add {changes.address} to the API certificate, which restarts k3s on {names_of(changes.restart)}, "
            "one at a time"
        )
    if changes.set_up:
        replaced = {server.record.address for server in changes.set_up if server.record} - {changes.address}
        instead = f" instead of {', '.join(sorted(replaced))}" if replaced else ""
        phrases.append(f"set up the virtual IP {changes.address}{instead} on {names_of(changes.set_up)}")
    if changes.remove:
        phrases.append(f"remove the virtual IP from {names_of(changes.remove)}")
    return phrases


def find_pending_problem(changes: VirtualIpPlan, k3s: K3sFacts) -> Problem | None:
    """Return why this run leaves the virtual IP different from K3S_VIP, if it does."""
    if changes.deferred:
        what = f"K3S_VIP is not applied to {names_of(changes.deferred)} yet"
        return Problem(what, changes.why_deferred, run_hint("When all servers are Ready, run:", command()))
    if changes.address and k3s.is_known and not changes.servers:
        cure = "Set K3S_ROLE_n=server for a VM, or remove K3S_VIP."
        return Problem("K3S_VIP is not used", "none of the VMs in .env is a k3s server", cure)
    return None


def find_address_problem(context: Context, changes: VirtualIpPlan, k3s: K3sFacts) -> Problem | None:
    """Return why a new address cannot be used, as far as that can be known without a login to the VMs."""
    if changes.set_up and changes.router_id is None:
        try:
            checks.check_new_address(context, changes.address, [server.config for server in changes.set_up], k3s)
        except HomelabError as error:
            return error.problem
    return None


def preview(context: Context, plan: Plan) -> list[Outcome]:
    """Return the lines of a dry run."""
    changes = inventory.plan_changes(context, inventory.list_vms(plan), plan.k3s)
    if problem := find_address_problem(context, changes, plan.k3s):
        return [Outcome.failed(CLUSTER, problem)]
    phrases = describe_changes(changes)
    may_gain_servers = context.config.k3s.is_new_cluster or (not changes.servers and plan.writes)
    if changes.address and may_gain_servers and context.config.k3s.are_members_wanted:
        return [Outcome(CLUSTER, Status.CHANGED, f"would set up the virtual IP {changes.address} on the k3s servers")]
    return [
        *(Outcome(CLUSTER, Status.CHANGED, f"would {phrase}") for phrase in phrases),
        *Outcome.noted(CLUSTER, find_pending_problem(changes, plan.k3s)),
    ]


class VirtualIpStatus(NamedTuple):
    """The state of the virtual IP. `holders` is None if it is not set up on any server."""

    changes: VirtualIpPlan
    holders: Holders | None
    problems: tuple[Problem, ...]

    @property
    def is_in_desired_state(self) -> bool:
        return not (self.changes.has_changes or self.problems)

    def lines(self) -> Iterator[tuple[str, str]]:
        """Yield each line of text with its cure."""
        if self.holders and len(self.holders.names) == 1:
            yield f"{self.changes.address} is held by {self.holders.names[0]}", ""
        elif self.holders and not self.holders.names and self.holders.unknown:
            yield f"cannot tell whether {self.changes.address} is held by {' or '.join(self.holders.unknown)}", ""
        yield from ((f"a run would {phrase}", "") for phrase in describe_changes(self.changes))
        yield from ((str(problem), problem.cure) for problem in self.problems)

    def as_json(self) -> dict[str, object]:
        return {
            "address": self.changes.address or None,
            "held_by": list(self.holders.names) if self.holders else [],
            "not_asked": list(self.holders.unknown) if self.holders else [],
            "is_as_wanted": self.is_in_desired_state,
            "problems": [problem_to_json(problem) for problem in self.problems],
        }


def read_status(context: Context, k3s: K3sManager, plan: Plan) -> VirtualIpStatus | None:
    """Return the state of the virtual IP, or None if there is none and none is wanted."""
    vms = inventory.list_vms(plan)
    changes = inventory.plan_changes(context, vms, plan.k3s)
    if not (changes.address or changes.remove or changes.deferred):
        return None
    members = [inventory.read_member(facts, plan.k3s) for facts in vms]
    holders = None
    if any(member.is_recorded(changes.address) for member in members):
        candidates = [member for member in members if member.is_server or member.is_recorded(changes.address)]
        holders = inventory.find_holders(context, k3s, candidates, changes.address)
    problems = (
        find_address_problem(context, changes, plan.k3s),
        find_pending_problem(changes, plan.k3s),
        holders and inventory.find_holder_problem(changes.address, holders),
    )
    return VirtualIpStatus(changes, holders, tuple(filter(None, problems)))


def diagnose(context: Context, k3s: K3sManager, plan: Plan) -> list[Finding]:
    """Return the findings of `doctor`."""
    status = read_status(context, k3s, plan)
    if status is None:
        return []
    cure = run_hint("To apply it, run:", command())
    warnings = [
        *(
            Problem("K3S_VIP is not applied yet", f"a run would {one}", cure)
            for one in describe_changes(status.changes)[-1:]
        ),
        *checks.find_firewall_problems(context, status.changes.servers if status.changes.address else ()),
    ]
    return [
        *(Finding("", problem) for problem in status.problems),
        *(Finding("", problem, Severity.WARNING) for problem in warnings),
    ]

"""Decides whether a stopped or paused VM is left off, started or rebuilt. Pure."""

from homelab.errors import Problem, join_hints, run_hint
from homelab.model import (
    GRACE_AFTER_BOOT_S,
    TAG_KEEP,
    Action,
    K3sFacts,
    NodeFacts,
    NodePlan,
    Rule,
)
from homelab.model.settings import ApiToken, Config, StoppedVm
from homelab.planning.guards.rules import combine_guards
from homelab.planning.schedule import repeated_stops
from homelab.planning.schedule.signs import (
    find_user_stop_task,
    format_user,
)
from homelab.runtime.durations import format_rough_duration
from homelab.runtime.invocation import command
from homelab.state.vm_notes import format_time


def plan_down_vm(node: NodeFacts, config: Config, k3s_facts: K3sFacts, *, is_power_cut: bool) -> NodePlan:
    """Return the plan for a stopped or paused VM. The first rule that applies decides."""
    stopped_vm = config.policy.stopped_vm
    is_interactive = not config.request.is_unattended

    if node.downtime and not node.downtime.stays_off:
        # homelab has shut it down, so no rule for the user's stops applies.
        return plan_start(node, f"{node.reason}, because its {node.downtime.noun} was interrupted")
    if keep_reason := _keep_reason(node, stopped_vm):
        return NodePlan(node, Action.KEEP, keep_reason, rule=Rule.CHOICE)
    if has_just_booted(node):
        return _plan_after_boot(node, config)
    if is_power_cut or _may_have_gone_down_with_host(node, is_interactive=is_interactive):
        return _plan_start_first(node, _describe_power_cut(node), Rule.POWER_CUT, is_interactive=is_interactive)
    if stopped_vm is StoppedVm.START:
        return _plan_start_first(node, f"{node.reason}; STOPPED_VM=start", Rule.START, is_interactive=is_interactive)
    if is_interactive:
        return _plan_interactive(node, config.api.token)
    return _plan_unattended(node, k3s_facts)


def _keep_reason(node: NodeFacts, stopped_vm: StoppedVm) -> str:
    """Return why the user wants a VM that is down to stay down, or an empty string."""
    if stopped_vm is StoppedVm.KEEP:
        return f"{node.reason}; STOPPED_VM=keep"
    return keep_tag_reason(node)


def keep_tag_reason(node: NodeFacts) -> str:
    """Return the reason to keep a VM that is stopped on purpose or has the tag homelab-keep, or an empty string."""
    if node.is_stopped_on_purpose:
        return node.reason
    if TAG_KEEP in node.found.config.tags:
        return f"{node.reason}; it has the tag {TAG_KEEP}"
    return ""


def stays_off(node: NodeFacts, stopped_vm: StoppedVm) -> bool:
    """Return True if a setting or a tag keeps the VM off, whatever stopped it."""
    return not node.config.is_enabled or _keep_reason(node, stopped_vm) != ""


def has_just_booted(node: NodeFacts) -> bool:
    """Return True if Proxmox may still be starting the host's VMs, or if the host's uptime is unknown."""
    return node.power.host_uptime_s is None or node.power.host_uptime_s < GRACE_AFTER_BOOT_S


def describe_uptime(node: NodeFacts) -> str:
    uptime_s = node.power.host_uptime_s
    return "uptime unknown" if uptime_s is None else f"up for only {format_rough_duration(uptime_s)}"


def _plan_after_boot(node: NodeFacts, config: Config) -> NodePlan:
    """Plan a VM that is down on a host that has just booted. It is started, unless Proxmox may be about to do that.

    Proxmox starts a VM with onboot=1 only once after each boot. No VM is rebuilt during this time.
    """
    uptime = describe_uptime(node)
    is_wanted_up = config.policy.stopped_vm is StoppedVm.START or not node.power.was_switched_off
    if is_wanted_up and not node.power.host_booted_after_vm:  # it has had its one automatic start
        # With the rule UNATTENDED_START, `repeated_stops` treats this as a crash.
        rule = Rule.UNATTENDED_START if config.request.is_unattended else Rule.GRACE
        return plan_start(node, f"{node.reason}, although it has run since its host booted ({uptime})", rule)
    if not node.found.config.starts_on_boot:
        return plan_start(node, f"{node.reason}; its host may have just booted ({uptime})", Rule.GRACE)

    why = f"host {node.pve_host} has just booted ({uptime}), and Proxmox starts the VM automatically (onboot=1)"
    cure = f"Try again when the host has been up for {GRACE_AFTER_BOOT_S // 60} minutes."
    if node.power.host_uptime_s is None:
        why = f"the uptime of host {node.pve_host} cannot be read, and Proxmox may still be starting the VM (onboot=1)"
        cure = f"Try again. If the problem persists, grant the API token Sys.Audit on /nodes/{node.pve_host}."
    problem = Problem(f"{node.vm_title} is {node.verdict.value}", why, cure)
    return NodePlan(node, Action.KEEP, problem.why, problem, rule=Rule.GRACE)


def _may_have_gone_down_with_host(node: NodeFacts, *, is_interactive: bool) -> bool:
    """Return True if the VM is not known to have run since its host booted.

    A VM that a user has stopped and then restored from a backup looks the same, because it has no recorded start. A
    scheduled run tells it apart by that stop, and leaves it off. A manual run does not, because it would then rebuild
    the VM that was just restored.
    """
    if not node.power.host_booted_after_vm:
        return False
    return is_interactive or not node.power.was_stopped_since_boot


def _describe_power_cut(node: NodeFacts) -> str:
    if node.lost_disks:
        return node.reason
    if clock_problem := node.power.clock_trouble:
        return f"{node.reason}; {clock_problem}, so there may have been a power cut"
    return f"{node.reason}, probably after a power cut"


def _plan_start_first(node: NodeFacts, reason: str, rule: Rule, *, is_interactive: bool) -> NodePlan:
    """Plan to start the VM. If its last start failed and this one does too, an interactive run may rebuild it."""
    if not is_interactive or not node.power.start_failure:
        return plan_start(node, reason, rule)
    if node.guards or node.past.was_replaced_recently:  # no rebuild was due, so there is no refusal to warn of
        return plan_start(node, reason, rule)
    return _plan_rebuild(node, reason, rule)._replace(tries_start_first=True)


def _plan_unattended(node: NodeFacts, k3s_facts: K3sFacts) -> NodePlan:
    """Return the plan of an unattended run for a VM that is down: start it, and rebuild it only if that is no cure."""
    if repeated_stops.cannot_start(node):
        node_plan = _plan_rebuild(node, node.reason, Rule.UNATTENDED_REPLACE)
        return node_plan._replace(tries_start_first=node_plan.action is Action.REPLACE)
    if repeated_stops.has_stopped_before_ready(node, k3s_facts):
        reason = f"{node.reason} again, and did not become Ready after an automatic start"
        return _plan_rebuild(node, reason, Rule.UNATTENDED_REPLACE)
    return plan_start(node, f"{node.reason}; an unattended run tries to start it first", Rule.UNATTENDED_START)


def _plan_interactive(node: NodeFacts, token: ApiToken | None) -> NodePlan:
    """Plan a rebuild even if a user stopped the VM, because that is what people do with a stuck VM.

    The plan's reason says who stopped it and when.
    """
    task = find_user_stop_task(node, token)
    if task is None:
        return _plan_rebuild(node, node.reason, Rule.BY_HAND)
    node_plan = _plan_rebuild(
        node, f"{node.reason}; stopped by {format_user(task)} at {format_time(task.start_time)}", Rule.BY_HAND
    )
    name = node.config.vm_name
    keep_hint = run_hint(f"To keep {name} off instead, run:", command("stop", name))
    return node_plan._replace(alternative=keep_hint) if node_plan.action is Action.REPLACE else node_plan


def _plan_rebuild(node: NodeFacts, reason: str, rule: Rule) -> NodePlan:
    """Plan a rebuild, or a start if that is ruled out.

    It is ruled out if the VM is adopted or guarded, has failed to start for a cause outside itself, or was rebuilt in
    the last 24 hours.
    """
    if node.is_adopted:
        return plan_start(node, f"{node.reason}; an adopted VM is rebuilt only on request", rule)
    if node.guards:
        return plan_guarded(node, rule)
    if node.power.start_failure and node.power.start_failure.is_outside_vm:
        return plan_start(node, reason, rule)
    if not node.past.was_replaced_recently:
        return NodePlan(
            node, Action.REPLACE, f"{reason}{_describe_start_failure(node)}{describe_overridden(node)}", rule=rule
        )

    problem = Problem(
        f"{node.vm_title} is started instead of rebuilt",
        f"{node.reason}, and it was already rebuilt less than 24 hours ago",
        join_hints(
            "Find out why the VM keeps going down.",
            run_hint("To rebuild it anyway, run:", command("rebuild", node.config.vm_name)),
        ),
    )
    return plan_start(node, problem.why, Rule.HELD)._replace(problem=problem)


def plan_start(node: NodeFacts, reason: str, rule: Rule | None = None) -> NodePlan:
    """Plan to start the VM, unless that is forbidden. There is no `rule` if the start resumes earlier work."""
    if not _may_start(node):
        return plan_guarded(node, rule)
    return NodePlan(node, Action.START, f"{reason}{_describe_start_failure(node)}", rule=rule)


def plan_guarded(node: NodeFacts, rule: Rule | None = None) -> NodePlan:
    """Return the plan for a VM that a guard protects from deletion.

    A VM that is down is started, unless it is a template, is locked, is managed by HA or has stale etcd data.
    """
    may_start = node.is_down and _may_start(node)
    what = f"{node.vm_title} is started instead of rebuilt" if may_start else f"cannot rebuild {node.vm_title}"
    why, cure = combine_guards(node.guards)
    if may_start:
        cure = join_hints("The following is only needed if you want the VM rebuilt.", cure)
    problem = Problem(what, f"{node.reason}, but {why}", cure)
    if node.lost_disks:  # the start fails too
        problem = Problem(what, node.reason, node.lost_disks.problem.cure)
    return NodePlan(node, Action.START if may_start else Action.NOTHING, problem.why, problem, rule=rule)


def _may_start(node: NodeFacts) -> bool:
    vm = node.found
    return not (vm.config.is_template or vm.status.lock or vm.status.is_ha_managed or node.has_stale_etcd_data)


def _describe_start_failure(node: NodeFacts) -> str:
    return f"; its last start failed: {node.power.start_failure.why}" if node.power.start_failure else ""


def describe_overridden(node: NodeFacts) -> str:
    """Return a suffix for the reason that lists the guards overridden by an option."""
    return (
        f", although {'; '.join(guard.sentence for guard in node.overridden_guards)}" if node.overridden_guards else ""
    )

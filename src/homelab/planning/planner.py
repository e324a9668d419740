"""Decides what happens to each VM from the observed facts. Pure: no calls, no clock."""

from __future__ import annotations

from collections.abc import Container, Sequence
from dataclasses import replace

from homelab.errors import Problem
from homelab.model import (
    GRACE_AFTER_BOOT_S,
    PAUSE_TASKS,
    STOP_TASKS,
    TAG_AGENT,
    TAG_KEEP,
    TAG_SERVER,
    Action,
    Facts,
    Guard,
    K3sFacts,
    K3sNode,
    NodeFacts,
    NodePlan,
    Plan,
    Rebuild,
    Rule,
    TaskRow,
    Verdict,
)
from homelab.model.settings import ApiToken, Config, Operation, Request, StoppedVm
from homelab.model.sizes import show_size
from homelab.planning import guards
from homelab.planning.data_disk import drive_of, is_in_use, shared
from homelab.planning.guards import combined, starting, was_member
from homelab.planning.renew import plan_updates
from homelab.planning.vm_spec import changed_settings
from homelab.runtime.invocation import command
from homelab.state import vm_notes
from homelab.state.legacy.replacements import resumed
from homelab.state.vm_notes import stamp

# --- VMs that are down, or to be replaced -----------------------------------------------------------------------------


def plan_down(node: NodeFacts, config: Config, k3s: K3sFacts, *, is_power_cut: bool) -> NodePlan:
    """The plan for a stopped or paused VM, by the first rule that applies."""
    stopped_vm = config.policy.stopped_vm
    token = config.api.token
    if choice := _keep_reason(node, stopped_vm):
        return NodePlan(node, Action.KEEP, choice, rule=Rule.CHOICE)
    if has_just_booted(node):
        return _after_boot(node)
    is_attended = not config.request.is_unattended
    is_cut_off = node.power.host_booted_after_vm and (is_attended or not node.power.was_stopped_since_boot)
    if is_power_cut or is_cut_off:
        trouble = node.power.clock_trouble
        cause = f"; {trouble}, so it may have been a power cut" if trouble else ", as after a power cut"
        return _start_first(node, f"{node.reason}{cause}", Rule.POWER_CUT, is_attended=is_attended)
    if stopped_vm is StoppedVm.START:
        return _start_first(node, f"{node.reason}; STOPPED_VM=start", Rule.START, is_attended=is_attended)
    if not is_attended:
        return _unattended(node, token, k3s)
    return _replace_attended(node, token)


def _start_first(node: NodeFacts, reason: str, rule: Rule, *, is_attended: bool) -> NodePlan:
    """Start it. If its last start failed, a run by hand replaces it, where nothing forbids that."""
    may_replace = is_attended and not node.guards and not node.past.was_replaced_recently
    if may_replace and node.power.start_failure:
        return _replace(node, reason, rule)
    return start_plan(node, reason, rule)


def is_replaced_next(node: NodeFacts, config: Config) -> bool:
    """Would the next run by hand replace this VM, which did not start?"""
    by_hand = replace(config, request=Request())
    planned = plan_down(node, by_hand, K3sFacts(is_wanted=False), is_power_cut=False)
    return _within_limit([planned], config.policy.max_replacements)[0].action is Action.REPLACE


def _replace_attended(node: NodeFacts, token: ApiToken | None) -> NodePlan:
    """Replace it even if a user switched it off, as one does with a stuck VM; the plan says who did, and when."""
    task = switched_off_by_another(node, token)
    if task is None:
        return _replace(node, node.reason, Rule.BY_HAND)
    planned = _replace(
        node, f"{node.reason}; {_user_of(task)} switched it off at {stamp(task.start_time)}", Rule.BY_HAND
    )
    tags = ";".join(sorted(node.found.config.tags | {TAG_KEEP}))
    keep = f"to keep it off, on {node.name}: qm set {node.found.vmid} --tags '{tags}'"
    return planned._replace(note=keep) if planned.action is Action.REPLACE else planned


def _unattended(node: NodeFacts, token: ApiToken | None, k3s: K3sFacts) -> NodePlan:
    """Leave it off if a user switched it off; else start it, and replace it if it is down again within 24 h.

    One whose Node a user has cordoned is left off too.
    A VM that a user paused is resumed once, and left alone when it is paused again. One that a user has started or
    restarted since is started first once more: somebody may be working on it.
    """
    kinds = STOP_TASKS | PAUSE_TASKS if node.past.had_unattended_start else STOP_TASKS
    if task := switched_off_by_another(node, token, kinds):
        reason = f"{node.reason}; switched off by {_user_of(task)} ({task.kind})"
        return NodePlan(node, Action.KEEP, reason, rule=Rule.PARKED)
    if member := _cordoned(node, k3s):
        reason = f"{node.reason}; its Node is cordoned (kubectl uncordon {member.name} has it started again)"
        return NodePlan(node, Action.KEEP, reason, rule=Rule.PARKED)
    if node.past.had_unattended_start and not node.power.was_worked_on_since(node.past.unattended_start_at or 0):
        return _replace(node, f"{node.reason} again, within 24 h of an unattended start", Rule.UNATTENDED_REPLACE)
    return start_plan(node, f"{node.reason}; unattended run, so it is started first", Rule.UNATTENDED_START)


def _cordoned(node: NodeFacts, k3s: K3sFacts) -> K3sNode | None:
    """The VM's Node if a user has cordoned it. Only for a VM that is not `switched_off_by_another`.

    If it was switched off all the same, homelab did that to replace it, here or on another machine, and cordoned it.
    """
    member = k3s.node(node.config.vm_name)
    task = node.power.last_power_task
    if member is None or member.system_uuid != node.found.config.uuid or not member.is_cordoned:
        return None
    is_off_by_homelab = task is not None and task.kind in STOP_TASKS
    return None if node.past.has_cordoned or is_off_by_homelab else member


def switched_off_by_another(
    node: NodeFacts, token: ApiToken | None, kinds: Container[str] = STOP_TASKS
) -> TaskRow | None:
    """The task that stopped the VM, unless homelab did it.

    homelab stops a VM only to replace it; through the API the task also shows its token.
    """
    task = node.power.last_power_task
    if task is None or task.kind not in kinds or node.past.replacing:
        return None
    is_ours = token is not None and (task.user, task.token_id) == (token.user, token.token_id)
    return None if is_ours else task


def _user_of(task: TaskRow) -> str:
    return f"{task.user}!{task.token_id}" if task.token_id else task.user


def _replace(node: NodeFacts, reason: str, rule: Rule) -> NodePlan:
    """Replace it, or start it if a guard, a replacement within 24 h or a cause outside of the VM forbids that."""
    if node.guards:
        return guarded_plan(node, rule)
    if node.power.start_failure and node.power.start_failure.is_outside_vm:
        return start_plan(node, reason, rule)
    if not node.past.was_replaced_recently:
        return NodePlan(node, Action.REPLACE, f"{reason}{_failure(node)}{_overridden(node)}", rule=rule)
    problem = Problem(
        f"{node.vm_title} is started, not recreated again",
        f"{node.reason}, and it was recreated less than 24 h ago",
        f"find out why it goes down; or make it anew: {command(f'--replace {node.config.vm_name}')}",
    )
    return start_plan(node, problem.why, Rule.HELD)._replace(problem=problem)


def plan_requested_replacement(node: NodeFacts, asked: str = "replacement requested", *, is_forced: bool) -> NodePlan:
    """For --replace and --force-replace: the guards apply, the rules about VMs that are down do not."""
    obstacles = (*(() if is_forced else _soft_guards(node)), *node.guards)
    if not node.is_changeable:
        return _not_replaced(node, node.reason, node.cure)
    if obstacles:
        return _not_replaced(node, *combined(obstacles))
    rule = Rule.FORCED if is_forced else Rule.ASKED
    return NodePlan(node, Action.REPLACE, f"{node.reason}; {asked}{_overridden(node)}", rule=rule)


def _overridden(node: NodeFacts) -> str:
    """Names the guards that an option overrides."""
    return f", although {'; '.join(guard.sentence for guard in node.overridden)}" if node.overridden else ""


def _not_replaced(node: NodeFacts, why: str, cure: str, result: str = "is not replaced") -> NodePlan:
    problem = Problem(f"{node.vm_title} {result}", why, cure)
    has_its_name = node.found.config.name.lower() == node.config.vm_name  # else it would join under the wrong one
    action = Action.KEEP if node.found.is_running and has_its_name else Action.NOTHING
    return NodePlan(node, action, why, problem, rule=Rule.ASKED)


def _soft_guards(node: NodeFacts) -> tuple[Guard, ...]:
    """Reasons to keep the VM that only --force-replace overrides."""
    found = []
    if keep_tag_reason(node):
        cure = f"remove the tag (qm set {node.found.vmid} --tags ...), or use --force-replace {node.config.vm_name}"
        found.append(Guard(f"it has the tag {TAG_KEEP}", cure))
    if node.is_down and has_just_booted(node):
        minutes = GRACE_AFTER_BOOT_S // 60
        cure = f"wait until it has been up for {minutes} minutes, or use --force-replace {node.config.vm_name}"
        found.append(Guard(f"its host has just booted ({_since_boot(node)})", cure))
    return tuple(found)


def _keep_reason(node: NodeFacts, stopped_vm: StoppedVm) -> str:
    if stopped_vm is StoppedVm.KEEP:
        return f"{node.reason}; STOPPED_VM=keep"
    return keep_tag_reason(node)


def stays_off(node: NodeFacts, stopped_vm: StoppedVm) -> bool:
    """Do settings or its tag keep the VM off, whatever stopped it?"""
    return not node.config.is_enabled or _keep_reason(node, stopped_vm) != ""


def keep_tag_reason(node: NodeFacts) -> str:
    """Empty if the VM does not have the tag homelab-keep."""
    if TAG_KEEP in node.found.config.tags:
        return f"{node.reason}; it has the tag {TAG_KEEP}"
    return ""


def has_just_booted(node: NodeFacts) -> bool:
    """May Proxmox still be starting the host's VMs? True if its uptime is unknown."""
    return node.power.host_uptime_s is None or node.power.host_uptime_s < GRACE_AFTER_BOOT_S


def _since_boot(node: NodeFacts) -> str:
    uptime_s = node.power.host_uptime_s
    return "its uptime cannot be read" if uptime_s is None else f"up for only {uptime_s // 60} min"


def _after_boot(node: NodeFacts) -> NodePlan:
    """On a host that has just booted no VM is deleted, and Proxmox itself starts those with onboot=1."""
    since = _since_boot(node)
    if not node.found.config.starts_on_boot:
        return start_plan(node, f"{node.reason}; host: {since}", Rule.GRACE)
    starts = "starts"
    cure = f"run again when the host has been up for {GRACE_AFTER_BOOT_S // 60} minutes"
    if node.power.host_uptime_s is None:
        starts = "may be starting"
        cure = f"run again; if that stays so, give the API token Sys.Audit on /nodes/{node.name}"
    problem = Problem(
        f"{node.vm_title} is {node.verdict.value}",
        f"host {node.name}: {since}, and Proxmox {starts} the VM by itself (onboot=1)",
        cure,
    )
    return NodePlan(node, Action.KEEP, problem.why, problem, rule=Rule.GRACE)


def start_plan(node: NodeFacts, reason: str, rule: Rule) -> NodePlan:
    if not _may_start(node):
        return guarded_plan(node, rule)
    return NodePlan(node, Action.START, f"{reason}{_failure(node)}", rule=rule)


def _failure(node: NodeFacts) -> str:
    return f"; its last start failed: {node.power.start_failure.why}" if node.power.start_failure else ""


def guarded_plan(node: NodeFacts, rule: Rule | None = None) -> NodePlan:
    """The VM must not be deleted. If it is down it is started, unless it is a template, locked or managed by HA."""
    may_start = node.is_down and _may_start(node)
    done = "is started, not replaced" if may_start else "is kept"
    why, cure = combined(node.guards)
    if may_start:
        cure = f"only to have it made anew: {cure}"
    problem = Problem(f"{node.vm_title} {done}", f"{node.reason}, but {why}", cure)
    return NodePlan(node, Action.START if may_start else Action.NOTHING, problem.why, problem, rule=rule)


def _may_start(node: NodeFacts) -> bool:
    vm = node.found
    return not (vm.config.is_template or vm.status.lock or vm.status.is_ha_managed or node.has_stale_etcd_data)


# --- the plan ---------------------------------------------------------------------------------------------------------


def plan(config: Config, facts: Facts) -> Plan:
    """Decide for every node of this run, in the order of n.

    Whether there was a power cut is judged over all nodes. Beyond MAX_REPLACEMENTS, VMs are started instead.
    """
    request = config.request
    facts = facts._replace(nodes=tuple(guards.of_node(node, facts.k3s, request) for node in facts.nodes))
    is_power_cut = _is_power_cut(config, facts)
    included = [node for node in facts.nodes if request.is_worked_on(node.config.number)]
    others = tuple(node for node in facts.nodes if not request.is_worked_on(node.config.number))
    nodes = [_plan_node(node, config, facts.k3s, is_power_cut=is_power_cut) for node in included]
    limited = _within_limit(nodes, config.policy.max_replacements)
    started = (Action.START, Action.REPLACE)
    roles = {node.name: _server_role(node, facts) for node in limited if node.action in started}
    limited = tuple(_as_k3s_server(node, roles.get(node.name, "")) for node in limited)
    is_k3s_started = any(roles.values())
    k3s = facts.k3s
    if is_k3s_started and k3s.problem:
        k3s = k3s._replace(problem=k3s.problem._replace(cure=f"start its server: {command()}"))
    decided = tuple(
        plan_updates(node.facts) if request.for_vm(node.config.number).operation is Operation.UPDATE_OS else node
        for node in _told_if_none_runs(limited, others)
    )
    return Plan(decided, k3s, config.warnings, others, is_k3s_started=is_k3s_started)


def _server_role(node: NodePlan, facts: Facts) -> str:
    """What to say of a VM that is started or recreated, if k3s may answer again then, and does not now; else empty."""
    if facts.k3s.problem is None:
        return ""
    vm = node.facts.found
    tagged = [one.vm for one in facts.nodes if one.vm and TAG_SERVER in one.vm.config.tags]
    servers = {*facts.k3s.known_servers, *(one.config.uuid for one in tagged)}
    if vm.config.uuid in servers:
        return f"it is {'the' if len(servers) == 1 else 'a'} k3s server"
    may_be_one = not servers and was_member(vm) and TAG_AGENT not in vm.config.tags
    return "it may be a k3s server" if may_be_one else ""


def _as_k3s_server(node: NodePlan, role: str) -> NodePlan:
    """That k3s cannot be asked is no reason to warn that its own server is started."""
    if not role:
        return node
    reason = node.facts.reason if node.problem else node.reason
    return node._replace(reason=f"{reason}; {role}", problem=None)


def _told_if_none_runs(nodes: Sequence[NodePlan], others: Sequence[NodeFacts]) -> tuple[NodePlan, ...]:
    """If this run would leave every VM off, that is a problem of each, unless a tag or NODE_ENABLED_n wants it so.

    One VM that somebody has switched off is none, but all of them may have been switched off by a UPS.
    """
    is_any_up = any(node.ends_running or (node.facts.vm and node.facts.vm.is_running) for node in nodes)
    if is_any_up or any(node.vm and node.vm.is_running for node in others) or any(node.problem for node in nodes):
        return tuple(nodes)
    off = [node for node in nodes if node.facts.is_down and node.config.is_enabled and not keep_tag_reason(node.facts)]
    return tuple(node._replace(problem=_none_runs(node, len(off))) if node in off else node for node in nodes)


def _none_runs(node: NodePlan, count: int) -> Problem:
    """Two or more that are down are started by a run by hand, as after a power cut."""
    is_started = count > 1 and node.rule is Rule.PARKED
    start = f"to start them: {command()}" if is_started else f"on {node.name}: qm start {node.facts.found.vmid}"
    what = f"{node.facts.vm_title} is left off, and no other VM runs"
    return Problem(what, node.reason, f"{start}; to keep a VM off, give it the tag {TAG_KEEP}")


def _is_power_cut(config: Config, facts: Facts) -> bool:
    """Are two or more VMs down that should run? With --cron, those that a user stopped or cordoned do not count."""
    down = [node for node in facts.nodes if node.is_off and not stays_off(node, config.policy.stopped_vm)]
    if config.request.is_unattended:
        by_hand = STOP_TASKS | PAUSE_TASKS
        down = [
            node
            for node in down
            if not switched_off_by_another(node, config.api.token, by_hand) and not _cordoned(node, facts.k3s)
        ]
    return len(down) >= 2


def _within_limit(nodes: Sequence[NodePlan], limit: int) -> tuple[NodePlan, ...]:
    """Replacements that earlier runs began are always finished, and counted first."""
    left = limit - sum(node.resumes_replacement for node in nodes)
    limited = []
    for node in nodes:
        if node.rule is not None and node.counts_as_replacement:
            left -= 1
            if left < 0:
                reason = f"{node.reason}; MAX_REPLACEMENTS={limit} is reached"
                node = start_plan(node.facts, reason, node.rule)
        limited.append(node)
    return tuple(limited)


def _plan_node(node: NodeFacts, config: Config, k3s: K3sFacts, *, is_power_cut: bool) -> NodePlan:
    request = config.request.for_vm(node.config.number)
    if not node.config.is_enabled:
        return _plan_disabled(node, is_named=request.has_operation)
    if node.verdict is Verdict.UNFINISHED and node.past.claimed_by:
        return _plan_claimed(node)
    begun = node.past.rebuild if node.verdict is Verdict.UNFINISHED else None
    if request.operation is Operation.UNDO and node.vm and (begun is None or begun.is_new):
        return _plan_undo(node)
    if request.operation is Operation.ADD_DATA_DISK and node.vm and not begun:
        return _plan_move(node)
    if (not request.has_operation and _is_still_due(node)) or (begun and _is_copying(node, begun, k3s)):
        return NodePlan(node, Action.REPLACE, "an earlier run had begun to rebuild it")
    if begun:
        what = "rebuild it" if begun.is_new else "bring its earlier system back"
        return NodePlan(node, Action.FINISH, f"an earlier run had begun to {what}")
    if request.has_operation and node.vm:
        asked = "replacement requested" if request.is_named else "there is a newer image"
        return plan_requested_replacement(node, asked, is_forced=request.force)
    match node.verdict:
        case Verdict.UNREACHABLE if node.may_be_off:
            return NodePlan(node, Action.NOTHING, node.reason)
        case Verdict.UNREACHABLE | Verdict.UNKNOWN:
            what = f"{node.vm_title} is kept" if node.vm else f"{node.name}: nothing done"
            return NodePlan(node, Action.NOTHING, node.reason, Problem(what, node.reason, node.cure))
        case Verdict.HEALTHY | Verdict.JOINING:
            return NodePlan(node, Action.KEEP, node.reason, note=_changed_settings(node))
        case Verdict.ABSENT:
            return _plan_absent(node, k3s)
        case Verdict.UNFINISHED:
            return _plan_unfinished(node, config)
    planned = plan_down(node, config, k3s, is_power_cut=is_power_cut)
    return resumed(planned, k3s) if planned.rule not in (Rule.CHOICE, Rule.GRACE) else planned


def _is_still_due(node: NodeFacts) -> bool:
    """Does the VM run its old system only because a run was broken off while its k3s data moved, or just after?"""
    if not (node.past.is_due and node.found.is_running and node.is_changeable) or node.verdict is Verdict.UNKNOWN:
        return False
    begun = node.past.rebuild
    has_old_system = begun is None or node.found.config.volume(begun.drive) == begun.volume
    return has_old_system and not node.guards and not keep_tag_reason(node)


def _is_copying(node: NodeFacts, begun: Rebuild, k3s: K3sFacts) -> bool:
    """Was a run broken off before the VM's new system had copied from the old disk? The VM may have to restart then.

    An old system that is a Ready member again, since somebody has repaired it, stays.
    """
    config = node.found.config
    is_repaired = config.volume(begun.drive) == begun.volume and k3s.has_ready(node.found)
    return not is_repaired and (begun.copies_folders or (begun.copies_data and not is_in_use(config)))


def _plan_undo(node: NodeFacts) -> NodePlan:
    """Have the VM boot from the newest of the system disks that it had before, unless a guard prevents that.

    A rebuild that an earlier run began, and that has not changed the VM yet, is given up.
    """
    old = vm_notes.read(node.found.config).previous_system
    begun = node.past.rebuild
    if begun and (begun.reads_old_disk or node.found.config.volume(begun.drive) == begun.volume):
        return NodePlan(node, Action.UNDO, "an earlier run had begun to rebuild it")
    if old is None:
        return _not_replaced(node, "no disk of an earlier system is left in it", "", "cannot go back")
    if node.has_stale_etcd_data:
        why = "it came back from a backup or snapshot, and its previous OS would start k3s with stale etcd data"
        cure = f"rebuild it, so that it joins as a new member: {command(f'--replace {node.config.vm_name}')}"
        return _not_replaced(node, why, cure, "cannot go back")
    if node.guards or not node.is_changeable:
        why, cure = combined(node.guards) if node.guards else (node.reason, node.cure)
        return _not_replaced(node, why, cure, "keeps its present system")
    return NodePlan(node, Action.UNDO, f"{node.reason}; its system until {stamp(old.replaced_at)} comes back")


def _plan_move(node: NodeFacts) -> NodePlan:
    """Move the k3s data of a VM that runs to a disk of its own, while it goes on."""
    result = "gets no data disk"
    if node.verdict is Verdict.UNKNOWN and not node.found.is_running:  # it may not be safe to just start it
        return _not_replaced(node, node.reason, node.cure, result)
    if is_in_use(node.found.config):
        reason = "its k3s data is on a disk of its own already"
        is_to_join = node.verdict is Verdict.JOINING
        return NodePlan(node, Action.KEEP, node.reason if is_to_join else reason, note="it has a data disk")
    if not node.found.is_running:
        return _not_replaced(node, node.reason, f"{starting(node.found)}; then run this again", result)
    if not node.is_changeable:
        return _not_replaced(node, node.reason, node.cure, result)
    return NodePlan(node, Action.MOVE_DATA, "its k3s data gets a disk of its own")


def _changed_settings(node: NodeFacts) -> str:
    """What `.env` says by now of a VM of homelab that was made otherwise; it is not replaced for that."""
    is_made_for_node = node.found.is_ours and node.found.node == node.name
    changed = changed_settings(node.config, node.found.config) if is_made_for_node else ()
    if not changed:
        return ""
    config = node.found.config
    disk = ""
    data = drive_of(config)
    drive = data or config.system_drive
    if drive and node.config.key("VM_DISK_SIZE") in changed:
        size = f"{shared(node.config.disk_bytes).data_gib}G" if data else show_size(node.config.disk_bytes)
        disk = f"; on {node.name}, qm resize {node.found.vmid} {drive.key} {size} grows the disk"
    return f"{', '.join(changed)}: only for a new VM, see --replace{disk}"


def _plan_disabled(node: NodeFacts, *, is_named: bool) -> NodePlan:
    """Left alone, which is a problem only if --replace names the node."""
    setting = f"{node.config.key('NODE_ENABLED')}=0"
    reason = f"{node.reason}; {setting}" if node.vm else f"{setting}, no VM is wanted there"
    plan = NodePlan(node, Action.NOTHING, reason)
    if not is_named:
        return plan
    cure = f"set {node.config.key('NODE_ENABLED')}=1, or leave --replace out"
    return plan._replace(problem=Problem(f"{node.vm_title} is not replaced", reason, cure))


def _plan_absent(node: NodeFacts, k3s: K3sFacts) -> NodePlan:
    """A Ready Node with the VM's name may be this VM, renamed in Proxmox, so no second one is created."""
    name = node.config.vm_name
    member = k3s.node(name)
    if member is None or not member.is_ready:
        return NodePlan(node, Action.CREATE, node.reason)
    problem = Problem(
        f"{node.name}: no VM is created",
        f"{node.reason}, but k3s has a Ready Node of that name",
        f"kubectl get node {name} -o wide shows its machine; if it is a renamed VM, rename it back or set "
        f"{node.config.key('VM_NAME')}; if it was just deleted, run again in a minute",
    )
    return NodePlan(node, Action.NOTHING, problem.why, problem)


def _plan_claimed(node: NodeFacts) -> NodePlan:
    """A run on another machine is creating it, and could not announce itself by a resource pool."""
    problem = Problem(
        f"{node.vm_title} is kept",
        f"another run is creating it: {node.past.claimed_by}",
        "wait until that run has ended; if it was killed, run again after that time, or remove the line "
        "'homelab: being made by ...' from the VM's notes",
    )
    return NodePlan(node, Action.NOTHING, problem.why, problem)


def _plan_unfinished(node: NodeFacts, config: Config) -> NodePlan:
    if (choice := keep_tag_reason(node)) and not node.found.is_running:
        return NodePlan(node, Action.NOTHING, choice)
    task = switched_off_by_another(node, config.api.token) if node.power.was_stopped_since_boot else None
    if task and config.request.is_unattended and not node.found.is_running:
        return NodePlan(node, Action.NOTHING, f"{node.reason}; switched off by {_user_of(task)} ({task.kind})")
    if node.found.status.status == "running" or not node.power.has_never_run:
        return NodePlan(node, Action.FINISH, node.reason)
    if node.guards:
        return guarded_plan(node)
    if has_just_booted(node) and not node.found.status.lock:
        return NodePlan(node, Action.FINISH, f"{node.reason}; nothing is deleted on a host that has just booted")
    return NodePlan(node, Action.REPLACE, f"{node.reason}; it never booted, so it is recreated")

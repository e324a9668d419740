"""Plans a change of K3S_SERVER_ARGS or K3S_AGENT_ARGS on the nodes of a running cluster. Read-only."""

from collections.abc import Iterator, Mapping, Sequence
from typing import NamedTuple

from homelab.context import Context
from homelab.errors import HomelabError, Interrupted, Problem, join_hints, run_hint
from homelab.k3s_manager.cluster import args_file, k3s_config
from homelab.k3s_manager.cluster.roles import role_of
from homelab.k3s_manager.cluster.server import K3sServer
from homelab.k3s_manager.manager import K3sManager
from homelab.k3s_manager.options.drop_ins import DropInChange
from homelab.model import K3sNode, NodePlan, Outcome, Plan
from homelab.model.k3s_args import COMPONENTS, ArgsChange, Flag, Flags
from homelab.model.settings import Config, Role, Secret, Step
from homelab.runtime.invocation import command


class PendingChange(NamedTuple):
    """The change that one node needs."""

    plan: NodePlan
    node: K3sNode
    flags: Flags
    """All flags that the node should have."""
    difference: ArgsChange

    def to_drop_in_change(self) -> DropInChange:
        digest = args_file.digest_of(self.flags)
        return DropInChange(
            self.plan.facts,
            self.node,
            args_file.PATH,
            args_file.render(self.flags),
            self.difference.key,
            lambda node: k3s_config.running_digest(node) == digest,
        )


class ArgsPlan(NamedTuple):
    """The changes to make, or the problems that prevent all of them."""

    changes: tuple[PendingChange, ...] = ()
    problems: tuple[Problem, ...] = ()

    @property
    def failures(self) -> list[Outcome]:
        return [Outcome.failed("k3s", problem) for problem in self.problems]


def find_outdated(config: Config, plan: Plan) -> list[tuple[NodePlan, K3sNode]]:
    """Return the VMs that will be running, and whose k3s was started with other flags than those in `.env`. Pure."""
    outdated = []
    for vm in plan.nodes:
        node = plan.k3s.node(vm.config.vm_name)
        is_ours = vm.ends_running and not vm.problem and vm.facts.vm and plan.k3s.has_member(vm.facts.vm)
        if node and is_ours and node.settings is not None and not config.find_blocker(Step.flags_of(role_of(node))):
            wanted = args_file.digest_of(config.k3s.args_for(role_of(node)))
            outdated += [(vm, node)] if k3s_config.running_digest(node) != wanted else []
    return outdated


def list_pending_warnings(config: Config, plan: Plan) -> list[str]:
    """Return a warning for each key whose flags some nodes do not have yet. Pure."""
    names_by_key: dict[str, list[str]] = {}
    for _, node in find_outdated(config, plan):
        names_by_key.setdefault(args_file.key_of(role_of(node)), []).append(node.name)
    hint = run_hint("To see the difference, run:", command("plan"))
    return [
        join_hints(f"{key} has changed and is not applied to {', '.join(names)} yet", hint)
        for key, names in names_by_key.items()
    ]


def plan_args(context: Context, k3s: K3sManager, plan: Plan) -> ArgsPlan:
    """Compare each outdated node with `.env`, and check the new flags. Only those nodes are logged in to."""
    outdated = find_outdated(context.config, plan)
    names = {node.name for _, node in outdated}
    others = [node for node in plan.k3s.nodes if node.is_server and node.name not in names]
    checked: set[tuple[Role, str]] = set()
    changes = []
    problems: dict[str, Problem] = {}
    for vm, node in outdated:
        try:
            changes.append(_plan_node(context, k3s, vm, node, others, checked))
        except Interrupted:
            raise
        except HomelabError as error:
            problems.setdefault(str(error), error.problem)
    return ArgsPlan(problems=tuple(problems.values())) if problems else ArgsPlan(tuple(changes))


def with_args_changes(context: Context, k3s: K3sManager, plan: Plan) -> Plan:
    """Return the plan of a dry run with the changes of flags, and report the problems that prevent them."""
    args_plan = plan_args(context, k3s, plan)
    context.report.add(args_plan.failures)
    by_number = {change.plan.config.number: change.difference for change in args_plan.changes}
    return plan._replace(nodes=tuple(vm._replace(k3s_args=by_number.get(vm.config.number)) for vm in plan.nodes))


def _plan_node(
    context: Context,
    k3s: K3sManager,
    vm: NodePlan,
    node: K3sNode,
    others: Sequence[K3sNode],
    checked: set[tuple[Role, str]],
) -> PendingChange:
    """Return the change for one node. `checked` collects the roles and releases whose help has accepted the flags."""
    role = role_of(node)
    key = args_file.key_of(role)
    flags = context.config.k3s.args_for(role)
    if not vm.facts.found.is_running:
        note = "The difference can be shown once the VM is running."
        return PendingChange(vm, node, flags, ArgsChange(key, notes=(note,)))
    shell = k3s.guests.connect(vm.config, vm.facts.found)
    machine = K3sServer(shell, shell.machine.host)
    reader = args_file.SettingsReader(machine, machine.unit())
    current = reader.flags()
    context.report.hide(*(Secret(flag.secret) for flag in current if flag.secret))
    if (role, node.version) not in checked:
        args_file.check_names(shell, node.name, role, flags)
        checked.add((role, node.version))
    before = node.settings or {}
    after = reader.with_flags(flags)
    if role is Role.SERVER and (conflict := args_file.find_conflict(before, after, others)):
        raise HomelabError(*conflict)
    added = tuple(flag for flag in flags if flag not in current)
    removed = tuple(flag for flag in current if flag not in flags)
    notes = tuple(explain_effects(added, removed, before, after))
    return PendingChange(vm, node, flags, ArgsChange(key, added, removed, notes))


def explain_effects(
    added: Flags, removed: Flags, before: Mapping[str, object], after: Mapping[str, object]
) -> Iterator[str]:
    """Yield a sentence for each effect that a user may not expect. `before` and `after` are all settings of a node."""
    old_flags = args_file.list_flags(before)
    new_flags = args_file.list_flags(after)
    for flag in added:
        if flag.name == "disable" and flag not in old_flags:
            yield f"This uninstalls {COMPONENTS.get(flag.value, f'everything in the manifest {flag.value}')}."
    for flag in removed:
        if flag in new_flags:
            yield f"{flag} stays in effect, because {k3s_config.CONFIG_FILE} or another file also sets it."
        elif flag.name == "disable":
            yield f"This installs {flag.value} again."
    if any(map(_applies_at_registration, (*added, *removed))):
        yield "k3s sets labels and taints when a node first joins. To change those of this node, also use kubectl."


def _applies_at_registration(flag: Flag) -> bool:
    return flag.name in ("node-label", "node-taint")

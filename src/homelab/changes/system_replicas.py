"""K3S_SYSTEM_REPLICAS: gives k3s' own CoreDNS and Traefik more pods. Only a taint takes one of Traefik's away."""

from collections.abc import Iterator, Sequence
from functools import cache, partial

from homelab.changes.setting import Setting
from homelab.changes.taints import predict_taints
from homelab.errors import Failed, Problem, run_hint
from homelab.k3s_manager.flags.args_file import list_flags
from homelab.k3s_manager.workloads.system_replicas import (
    COREDNS,
    KEY,
    SAME_NODE,
    TRAEFIK,
    Component,
    Target,
    are_tolerated,
    choose_target,
    find_limit,
    list_eligible_nodes,
)
from homelab.model import K3sNode, Outcome, Plan, Status
from homelab.model.change import Approval, Change
from homelab.model.plan import VmChange
from homelab.model.settings import Role
from homelab.report.change_messages import CLUSTER
from homelab.runtime import activity
from homelab.runtime.invocation import command

LOWERING_NOTE = "Tainted nodes accept no new Traefik pod, so its updates could not finish with more pods."


class SystemReplicas(Setting):
    """The pods and Services for cluster DNS and ingress. The plan lists these changes with its first running VM."""

    keys = (KEY,)
    _unreadable: Problem | None = None
    """Why the last `find` could not read a component. `review` reports it."""

    def find(self, plan: Plan) -> list[VmChange]:
        self._unreadable = None
        listed_with = next((vm for vm in plan.nodes if vm.ends_running), None)
        replicas = self.context.config.k3s.system_replicas or 1
        if listed_with is None or replicas == 1 or plan.others:  # a command that names VMs leaves the cluster alone
            return []

        wanted = choose_target(replicas, count_eligible_after(plan), plan.k3s.nodes)
        wanted = wanted._replace(limit=find_limit(predict_taints(plan).values()))
        if wanted.replicas <= 1 and wanted.limit is None:
            return []

        components = self._list_enabled(plan.k3s.nodes)
        if self.context.config.k3s.is_new_cluster:
            return [
                (listed_with, change)
                for component in components
                for change in _describe(component, 1, wanted, Approval.PART_OF_ACTION)
            ]
        return [(listed_with, change) for change in self._compare(components, wanted)] if plan.k3s.is_known else []

    def review(self, _plan: Plan) -> Problem | None:
        return None if self.context.config.request.is_unattended else self._unreadable

    def apply(self, plan: Plan) -> bool:
        components = dict.fromkeys(
            change.payload for _, change in plan.changes if isinstance(change.payload, Component)
        )
        problems = self._scale_up(list(components))
        self.context.report.add([Outcome.failed(CLUSTER, problem) for problem in problems])
        return not problems

    def apply_to_new_cluster(self) -> None:
        """Scale the components once all VMs have joined. A failure is only a warning, because the cluster works."""
        if self.context.config.k3s.system_replicas:
            for problem in self._scale_up(self._list_enabled(())):
                self.context.report.warn(problem)

    def _list_enabled(self, nodes: Sequence[K3sNode]) -> list[Component]:
        """Return the components that neither `.env` nor a server among `nodes` disables."""
        running = [flag for node in nodes if node.is_server for flag in list_flags(node.settings or {})]
        flags = {str(flag) for flag in (*self.context.config.k3s.args_for(Role.SERVER), *running)}
        return [component for component in (COREDNS, TRAEFIK) if not component.disabling_flags & flags]

    def _compare(self, components: Sequence[Component], wanted: Target) -> Iterator[Change]:
        list_objects = cache(self.k3s.list_objects)
        for component in components:
            try:
                scale = component.read(list_objects)
            except Failed as error:
                self._unreadable = Problem(f"cannot check whether {KEY} is applied", str(error), error.cure)
                continue
            if scale and (step := scale.find_step(wanted)):
                yield from _describe(component, scale.replicas, step, Approval.COUNTDOWN)

    def _scale_up(self, components: Sequence[Component]) -> list[Problem]:
        """Scale the components for the present nodes, report each one that changes, and return the failures."""
        servers = self.k3s.servers
        problems = []
        activity.mark_change()
        for component in components:
            try:
                nodes = servers.nodes()
                wanted = choose_target(self.context.config.k3s.system_replicas, len(list_eligible_nodes(nodes)), nodes)
                if done := servers.ask(partial(component.apply, wanted=wanted)):
                    self.context.report.add([Outcome(CLUSTER, Status.CHANGED, "; ".join(done))])
            except Failed as error:
                cure = run_hint("To try again, run:", command())
                problems.append(Problem(f"cannot apply {KEY} to {component.title}", str(error), cure))
        return problems


def count_eligible_after(plan: Plan) -> int:
    """Count the nodes that will accept k3s' own pods once the plan's VMs have started and joined."""
    names = {node.name for node in list_eligible_nodes(plan.k3s.nodes)}
    for vm in plan.nodes:
        node = plan.k3s.node(vm.facts.k3s_name)
        is_coming = vm.is_write or (vm.ends_running and node is None)
        if is_coming and are_tolerated(node.taints if node else vm.config.taints):
            names.add(vm.facts.k3s_name)
    return len(names)


def _describe(component: Component, current: int, step: Target, approval: Approval) -> Iterator[Change]:
    """Yield the changes that take a component from `current` replicas to the target `step`."""
    change = partial(Change, KEY, approval=approval, payload=component, is_cluster_wide=True)
    scaling = change(f"{component.title} replicas", str(current), str(step.replicas))
    if step.replicas > current:
        yield scaling
    elif 0 < step.replicas < current:  # the run that may set a taint may also do this
        yield scaling._replace(approval=Approval.ATTENDED, notes=(LOWERING_NOTE,))
    if step.prefers_same_node:
        yield change(f"{component.title} traffic distribution", "", SAME_NODE, is_first_value=True)

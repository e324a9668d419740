"""Carries out what happens in a random world, and checks what must never happen."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from typing import Any

from crash.arena import LED_ELSEWHERE, STATE, Arena
from crash.host_loss import BOOTED_S, HostLossRun
from crash.matrix import last_lines, never_said
from crash.points import Moment, OrdinalKiller
from crash.processes import KILLED, Ended
from crash.soundness import OURS, UNFINISHED, broken_promises, has_etcd_quorum, leftovers, unsound, vms_of_nodes
from crash.worlds import (
    CANNOT_START,
    CHANGES_LATER,
    FAULTS,
    Condition,
    HostLoss,
    Migrate,
    Outage,
    Reboot,
    Run,
    Setting,
    Step,
    Switch,
    Wait,
)
from pvelab.lab import Request, SeedFailed

SETTLED_S = 120.0
DAY_S = 86_400.0
MEMBER = "member of k3s cluster"
"""In the notes of a VM."""
REBUILD_IN_PROGRESS = ("homelab: rebuilding", "homelab: due for a new system")
NEVER_REBUILT = frozenset(
    {Condition.KEPT, Condition.TEMPLATE, Condition.LOCKED, Condition.MANAGED, Condition.DATA_DISK}
)
NODE_KEYS = ("NODE", "STORAGE", "CPU_RATIO", "MEMORY_RATIO", "NETWORK_IFACES", "IMG_STORAGE")


@dataclass(slots=True)
class WorldRun:
    """`wrong` are the problems so far, and `events` counts what has happened."""

    arena: Arena
    setting: Setting
    wrong: list[str] = field(default_factory=list)
    events: Counter[str] = field(default_factory=Counter)
    _foreign: Mapping[int, Any] = field(default_factory=dict)
    _deleted_at: dict[str, list[float]] = field(default_factory=dict)
    _rebuilt_at: dict[str, float] = field(default_factory=dict)
    _parked: set[str] = field(default_factory=set)
    _owed: dict[str, str] = field(default_factory=dict)
    """The VMs that existed before a killed run, which the next run must account for."""
    _killed_with: set[str] = field(default_factory=set)
    """The faults of the runs that were killed since the last one that finished."""

    def problems(self) -> list[str]:
        """Everything that went wrong."""
        self.arena.tool.polls_sparsely = True
        build(self.arena, self.setting)
        self._parked = {
            OURS + node for node, condition in self.setting.condition.items() if condition is Condition.STOPPED
        }
        self._foreign = {vmid: vm for vmid, vm in self._others().items() if not _is_ours(vm)}
        for step in self.setting.steps:
            self._happen(step)
        if loss := self.setting.loss:
            self._lose_host(loss)
        else:
            self._come_to_rest()
        return self.wrong

    def _lose_host(self, loss: HostLoss) -> None:
        if self._killed_with:
            self._run(Run("auto", is_cron=False))  # otherwise delete-vm would finish that work, and change other VMs
        self.arena.pass_time(BOOTED_S)
        ending = HostLossRun(self.arena, self.setting, loss, self._settings(), self.events)
        has_tagged_stranger = any(one.tags == "homelab" for one in self.setting.foreign)
        self.wrong += ending.problems(must_recover=self._can_succeed() and not has_tagged_stranger)

    def _happen(self, step: Step) -> None:
        lab = self.arena.lab
        if isinstance(step, Wait):
            self.arena.pass_time(step.seconds)
        elif isinstance(step, Switch):
            self._switch(step)
        elif isinstance(step, Reboot):
            self.events["host reboot"] += 1
            lab.fault("node-down", node=step.node)
            self.arena.pass_time(step.off_s)
            self.arena.clear_faults()
            self._parked -= self._names_on(step.node)
            self.arena.pass_time(30.0)
        elif isinstance(step, Migrate):
            self._migrate(step)
        elif isinstance(step, Outage):
            self._run_during(step)
        else:
            self._run(step)

    def _migrate(self, step: Migrate) -> None:
        """Migrate the VM, unless it is there already or in a state that Proxmox or the emulator cannot migrate."""
        lab = self.arena.lab
        storage = lab.spec.node(step.node).disk_storage + ("2" if step.changes_storage else "")
        for vmid, vm in self._own_vms().items():
            if _name(vm) != OURS + step.node or vm["node"] == step.target:
                continue
            try:
                lab.shell(
                    vm["node"], f"qm migrate {vmid} {step.target} --online --with-local-disks --targetstorage {storage}"
                )
                self.events["migration"] += 1
            except SeedFailed:
                if self.setting.condition[step.node] in CHANGES_LATER and UNFINISHED not in vm["config"].get(
                    "tags", ""
                ):
                    raise
        self.arena.pass_time(30.0)

    def _run_during(self, outage: Outage) -> None:
        """Run during the outage, and check that no VM changes on a node without quorum."""
        self._inject(outage.fault, outage.node)
        self.arena.pass_time(outage.after_s)
        before = self._own_vms()
        if outage.fault == "node-down":
            self._parked -= self._names_on(outage.node)
        elif outage.fault == "cut-off":  # the task that stopped a migrated VM may be in that node's log
            self._parked -= {OURS + outage.node} - self._names_on(outage.node)
        self._run(outage.run, outage.fault)
        after = self._own_vms()
        for vmid, vm in before.items():
            lacked_quorum = outage.fault == "no-quorum" or (outage.fault == "cut-off" and vm["node"] == outage.node)
            if lacked_quorum and after.get(vmid) != vm:
                self._say(outage.run, f"{_name(vm)} was changed without quorum, from {vm} to {after.get(vmid)}")

    def _inject(self, fault: str, node: str) -> None:
        self.events[f"fault {fault}"] += 1
        name, options = FAULTS[fault]
        self.arena.fault(name, **{key: value.format(node=node) for key, value in options.items()})

    def _switch(self, step: Switch) -> None:
        """Switch a VM off. `qm stop` leaves a task in the user's name, and a crash leaves none."""
        for vmid, vm in self._own_vms().items():
            if _name(vm) != OURS + step.node or vm["status"] != "running":
                continue
            self.events["VM stopped by a user" if step.is_by_person else "VM crash"] += 1
            if step.is_by_person:
                self.arena.lab.shell(vm["node"], f"qm stop {vmid}")
                self._parked.add(OURS + step.node)
            else:
                self.arena.lab.power_off(vmid)
        self.arena.pass_time(30.0)

    def _run(self, run: Run, outage: str = "") -> Ended:
        """Run the tool, and then repair all faults. `outage` is a fault that was injected before."""
        lab = self.arena.lab
        if run.fault and (run.fault != LED_ELSEWHERE or self._has_joined()):
            self._inject(run.fault, self._faulty(run))
        run = replace(run, fault=outage or run.fault)
        if run.kill_at:
            lab.on_request(OrdinalKiller.at(run.kill_at, run.moment, self.arena.tool.kill).take)
        self._owed |= vms_of_nodes(lab)
        before, quorum, asked = self._own_vms(), has_etcd_quorum(lab.snapshot()), len(lab.requests)
        ended = self.arena.homelab("--via", run.via, *(["--cron"] if run.is_cron else []), **self._settings())
        if ended.exit_code == KILLED:
            self.events["killed run"] += 1
            self._killed_with.add(run.fault)
        else:
            self._judge_promises(run)
        self.arena.clear_faults()
        self.arena.pass_time(SETTLED_S if run.moment is not Moment.DURING else 1.0)
        self._judge(run, ended, before, lab.requests[asked:])
        if quorum and not has_etcd_quorum(lab.snapshot()):
            self._say(run, "etcd has lost its quorum")
        return ended

    def _has_joined(self) -> bool:
        """Return whether any VM has joined a cluster. Until then, any cluster that responds is acceptable."""
        notes = [vm["config"].get("description", "") for vm in self._own_vms().values()]
        return any(MEMBER in note for note in notes) or any(self.arena.home.glob(f"{STATE}/**/k3s.json"))

    def _faulty(self, run: Run) -> str:
        """Return the node that the run's fault affects."""
        running = {vm["node"] for vm in self._own_vms().values() if vm["status"] == "running"}
        down = [node for node in self.setting.nodes if node not in running]
        return down[0] if down and run.fault in CANNOT_START else run.faulty

    def _settings(self) -> dict[str, str | None]:
        unused = range(len(self.setting.nodes) + 1, 5)
        left_out: dict[str, str | None] = {f"{key}_{number}": None for number in unused for key in NODE_KEYS}
        return left_out if self.setting.joins else {**left_out, "K3S_EXISTING_NODE_IP": None}

    # --- what must be, or must not be ---------------------------------------------------------------------------------

    def _judge(self, run: Run, ended: Ended, before: Mapping[int, Any], requests: list[Request]) -> None:
        for problem in never_said(ended):
            self._say(run, problem)
        if ended.exit_code not in ((KILLED, 0, 1, 3) if run.kill_at else (0, 1, 3)):
            self._say(run, f"exit code {ended.exit_code}: {last_lines(ended)}")
        after = self._own_vms()
        self._judge_deletions(run, [_name(vm) for vm in before.values() if not _is_among(vm, after)])
        self._judge_rebuilds(run, [vm for vmid, vm in before.items() if _was_rebuilt(vm, after.get(vmid))])
        self._judge_parked(run, before, after)
        others = self._others()
        for vmid, vm in self._foreign.items():
            if others.get(vmid) != vm:
                self._say(run, f"VM {vmid}, which is none of ours, was {vm} and is {others.get(vmid)}")
        for request in requests:
            if request.is_write and any(_is_about(request, vmid) for vmid in self._foreign):
                self._say(run, f"a write to a VM that is none of ours: {request.what}")

    def _judge_promises(self, run: Run) -> None:
        """Check the invariants after a run that was not killed. A new fault may leave earlier work unfinished."""
        is_new = run.fault != "" and bool(self._killed_with - {run.fault})
        for problem in broken_promises(self.arena.lab, {} if is_new else self._owed):
            self._say(run, problem)
        if not is_new:
            self._owed.clear()
            self._killed_with.clear()

    def _judge_deletions(self, run: Run, names: list[str]) -> None:
        """Check the deletions of fully created VMs."""
        now = self.arena.clock.now()
        if len(names) > 1:
            self._say(run, f"more than one VM was deleted: {names}")
        for name in names:
            condition = self.setting.condition[name.removeprefix(OURS)]
            if condition not in CHANGES_LATER:
                self._say(run, f"{name} was deleted, which was {condition.value}")
            if any(now - at < DAY_S for at in self._deleted_at.get(name, [])):
                self._say(run, f"{name} was deleted twice within a day")
            self.events["VM deleted"] += 1
            self._deleted_at.setdefault(name, []).append(now)

    def _judge_rebuilds(self, run: Run, vms: list[Mapping[str, Any]]) -> None:
        """Check the rebuilds of one run. `vms` are the rebuilt VMs as they were before it."""
        now = self.arena.clock.now()
        if len(vms) > 1:
            self._say(run, f"more than one VM was rebuilt: {[_name(vm) for vm in vms]}")
        for vm in vms:
            name = _name(vm)
            condition = self.setting.condition[name.removeprefix(OURS)]
            if condition in NEVER_REBUILT or vm["status"] not in ("stopped", "paused"):
                self._say(run, f"{name} was rebuilt, which was {condition.value} and {vm['status']}")
            if name in self._rebuilt_at and now - self._rebuilt_at[name] < DAY_S:
                self._say(run, f"{name} was rebuilt twice within a day")
            self.events["VM rebuilt"] += 1
            self._rebuilt_at[name] = now

    def _judge_parked(self, run: Run, before: Mapping[int, Any], after: Mapping[int, Any]) -> None:
        """Check that scheduled runs leave manually stopped VMs off, unless other VMs are down too (a power cut)."""
        now = {_name(vm): vm for vm in after.values()}
        kept = {OURS + node for node, condition in self.setting.condition.items() if condition is Condition.KEPT}
        down = [vm for vm in before.values() if vm["status"] != "running" and _name(vm) not in kept]
        for vm in down if len(down) == 1 and run.is_cron and run.fault != "node-down" else ():
            if _name(vm) in self._parked and now.get(_name(vm)) != vm:
                self._say(run, f"{_name(vm)} was switched off by a person, and was not left so")
        if not run.is_cron:
            self._parked.clear()

    def _come_to_rest(self) -> None:
        """Without further events, check that a run reports its result correctly and the next one writes nothing."""
        self.arena.pass_time(BOOTED_S)
        last = Run("auto", is_cron=False)
        ended, written = self._run_and_list_writes(last)
        if ended.exit_code and (written or self._can_succeed()):
            ended, written = self._run_and_list_writes(last)
        if ended.exit_code:
            if self._can_succeed():
                self._say(last, f"it does not come to rest: {ended.exit_code}: {last_lines(ended)}")
            return
        self._check_success(last)
        if written:
            again, written = self._run_and_list_writes(last)
            if again.exit_code or written:
                self._say(last, f"once more, it ended with {again.exit_code} and wrote {written}: {last_lines(again)}")

    def _run_and_list_writes(self, run: Run) -> tuple[Ended, list[str]]:
        earlier = len(self.arena.lab.writes)
        ended = self._run(run)
        return ended, [request.what for request in self.arena.lab.writes[earlier:]]

    def _can_succeed(self) -> bool:
        """Return whether no VM waits for a decision by the user."""
        return CHANGES_LATER.issuperset(self.setting.conditions) and not self._is_held() and not self._has_another_vm()

    def _is_held(self) -> bool:
        """Return whether a VM is down within a day of its rebuild, which the user must resolve."""
        now = self.arena.clock.now()
        down = [_name(vm) for vm in self._own_vms().values() if vm["status"] != "running"]
        return any(now - at < DAY_S for name in down for at in self._deleted_at.get(name, []))

    def _has_another_vm(self) -> bool:
        """Return whether a node lacks its VM but has another with homelab's tag, which the user must resolve."""
        absent = [node for node, condition in self.setting.condition.items() if condition is Condition.ABSENT]
        return any(one.tags == "homelab" and one.node in absent for one in self.setting.foreign)

    def _check_success(self, run: Run) -> None:
        """After a reported success, check that every VM runs unless it is deliberately left alone."""
        by_choice = [node for node, condition in self.setting.condition.items() if condition is Condition.KEPT]
        running = {_name(vm) for vm in self._own_vms().values() if vm["status"] == "running"}
        for node in self.setting.nodes:
            if OURS + node not in running and node not in by_choice:
                self._say(run, f"success, but the VM of {node} does not run")
        for problem in leftovers(self.arena.lab, self.arena.lab.snapshot()):
            self._say(run, f"success, but {problem}")
        if self.setting.joins and not by_choice and len(self.setting.nodes) == len(self.arena.lab.spec.nodes):
            for problem in unsound(self.arena.lab):
                self._say(run, f"success, but {problem}")

    def _say(self, run: Run, problem: str) -> None:
        self.wrong.append(f"{run}: {problem}")

    # --- looking ------------------------------------------------------------------------------------------------------

    def _own_vms(self) -> dict[int, Any]:
        names = {OURS + node for node in self.setting.nodes}
        vms = self.arena.lab.snapshot()["vms"]
        return {vmid: vm for vmid, vm in vms.items() if vm["config"].get("name") in names and vmid not in self._foreign}

    def _names_on(self, node: str) -> set[str]:
        return {_name(vm) for vm in self._own_vms().values() if vm["node"] == node}

    def _others(self) -> dict[int, Any]:
        """Return the unmanaged VMs without their power state, which a host reboot changes."""
        vmids = [one.vmid for one in self.setting.foreign]
        vms = self.arena.lab.snapshot()["vms"]
        return {vmid: {**vms[vmid], "status": ""} for vmid in vmids if vmid in vms}


def build(arena: Arena, setting: Setting) -> None:
    """Put the emulator into the world's initial state."""
    has_vm = [node for node, condition in setting.condition.items() if condition is not Condition.ABSENT]
    without = "+".join(node.name for node in arena.lab.spec.nodes if node.name not in has_vm)
    arena.begin("healthy", {"without": without, "disks": setting.disks})
    taken = arena.lab.snapshot()["vms"]
    for foreign in (one for one in setting.foreign if one.vmid not in taken):
        tags = f"--tags '{foreign.tags}'" if foreign.tags else ""
        disk = f"--scsi0 {arena.lab.spec.node(foreign.node).disk_storage}:1"
        arena.lab.shell(foreign.node, f"qm create {foreign.vmid} --name {foreign.name} {disk} {tags}")
        if foreign.is_running:
            arena.lab.shell(foreign.node, f"qm start {foreign.vmid}")
    for node, condition in setting.condition.items():
        _bring_into(arena, node, condition)
    arena.pass_time(120.0)


BY_HAND = {
    Condition.STOPPED: "qm stop {0}",
    Condition.PAUSED: "qm suspend {0}",
    Condition.PROTECTED: "qm set {0} --protection 1",
    Condition.DATA_DISK: "qm set {0} --scsi1 {1}:1",
    Condition.UNTAGGED: "qm set {0} --tags ''",
    Condition.KEPT: "qm set {0} --tags 'homelab;homelab-keep'",
    Condition.TEMPLATE: "qm stop {0} && qm template {0}",
    Condition.SNAPSHOT: "qm snapshot {0} before",
    Condition.LOCKED: "qm set {0} --lock backup",
    Condition.MANAGED: "pvesh create /cluster/ha/resources --sid vm:{0}",
    Condition.UNFINISHED: "qm set {0} --tags 'homelab;homelab-unfinished'",
}
"""The command that puts a VM into each condition."""
STAYS_ON = frozenset({Condition.HEALTHY, Condition.PAUSED, Condition.INTERNAL_ERROR})


def _bring_into(arena: Arena, node: str, condition: Condition) -> None:
    if condition is Condition.ABSENT:
        return
    (vmid,) = (vmid for vmid, vm in arena.lab.snapshot()["vms"].items() if _name(vm) == OURS + node)
    if condition in BY_HAND:
        arena.lab.shell(node, BY_HAND[condition].format(vmid, arena.lab.spec.node(node).disk_storage))
    if condition is Condition.INTERNAL_ERROR:
        arena.lab.fault("vm-state", vmid=vmid, state="internal-error")
    if condition not in STAYS_ON:
        arena.lab.power_off(vmid)


def _name(vm: Mapping[str, Any]) -> str:
    return str(vm["config"]["name"])


def _is_among(vm: Mapping[str, Any], vms: Mapping[int, Any]) -> bool:
    """Return whether the machine still exists or was never fully created."""
    uuids = {one["config"].get("smbios1") for one in vms.values()}
    return vm["config"].get("smbios1") in uuids or UNFINISHED in str(vm["config"].get("tags"))


def _was_rebuilt(before: Mapping[str, Any], after: Mapping[str, Any] | None) -> bool:
    """Return whether one run both began and finished giving this machine another OS disk."""
    if after is None or before["config"].get("smbios1") != after["config"].get("smbios1"):
        return False
    configs = (before["config"], after["config"])
    if any(line in config.get("description", "") for config in configs for line in REBUILD_IN_PROGRESS):
        return False
    old_disk, new_disk = (config.get("scsi0", "").partition(",")[0] for config in configs)
    return old_disk != new_disk


def _is_ours(vm: Mapping[str, Any]) -> bool:
    """Return whether this is the managed VM of its node."""
    return bool(vm["config"].get("name") == OURS + vm["node"])


def _is_about(request: Request, vmid: int) -> bool:
    if request.via == "api":
        return f"/qemu/{vmid}/" in f"{request.path}/"
    return request.programs != () and any(
        argv[0] == "qm" and str(vmid) in argv[1:4] for argv in request.programs if argv
    )

"""Ends a random world with a host that dies for good. The user gives up its VMs and does what homelab prints."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import Any

from crash.arena import Arena
from crash.matrix import last_lines, never_said
from crash.points import OrdinalKiller
from crash.processes import KILLED, Ended
from crash.soundness import OURS, has_etcd_quorum, unsound_members
from crash.worlds import Condition, HostLoss, Setting

BOOTED_S = 900.0
EXIT_NOT_FOUND = 3
PLACE = re.compile(r"--place (\S+)")
PRINTED_SETTING = re.compile(r"^ +([A-Z0-9_]+)=(.*)$", re.MULTILINE)


@dataclass(slots=True)
class HostLossRun:
    """`settings` are the user's changes to the emulator's .env, and `events` counts what happened."""

    arena: Arena
    setting: Setting
    loss: HostLoss
    settings: dict[str, str | None]
    events: Counter[str]
    _given_up: dict[int, Any] = field(default_factory=dict)

    def problems(self, *, must_recover: bool) -> Iterator[str]:
        """Yield what went wrong. With `must_recover`, no other VM gives the later runs a reason to fail."""
        self.events["host lost for good"] += 1
        self.arena.lab.fault("node-down", node=self.loss.node)
        self.arena.pass_time(self.loss.after_s)
        lost = {vmid: vm for vmid, vm in self._own_vms().items() if vm["node"] == self.loss.node}
        for vmid, vm in lost.items():
            yield from self._give_up(vmid, vm)
        if self._given_up != lost:
            return
        if OURS + self.loss.node not in map(_name, self._own_vms().values()):
            self._disable(OURS + self.loss.node)
        yield from self._recover(must_recover=must_recover)
        if self.loss.host_returns:
            yield from self._survive_return()

    def _give_up(self, vmid: int, vm: Any) -> Iterator[str]:
        """Check that exactly this VM leaves k3s, or that the command has a reason to refuse and removes nothing."""
        name = _name(vm)
        before = self.arena.lab.snapshot()
        is_ha_resource = self.setting.condition[name.removeprefix(OURS)] is Condition.MANAGED
        ended = self._delete(name)
        yield from never_said(ended)
        after = self.arena.lab.snapshot()
        expected = _k3s_records(before)
        if ended.exit_code in (0, EXIT_NOT_FOUND):
            self.events["VM given up"] += 1
            self._given_up[vmid] = vm
            if not vm["config"].get("template"):  # a template is not a machine, so no Node is its own
                expected = {record for record in expected if record[1] != name}
            elif f"Removed {name}" in ended.out:
                yield f"the Node {name} was kept, but reported as removed"
            if is_ha_resource:
                yield f"{name} was given up, although HA may restart it"
            if self.loss.is_replaced and ended.exit_code == 0:
                self._move_block(name)
            else:
                self._disable(name)
        else:
            self.events["refusal to give up a VM"] += 1
            if f"qm set {vmid}" in ended.err:
                yield f"the refusal suggests a command on the dead host: {last_lines(ended)}"
            needs_server_address = not self.setting.joins and "K3S_EXISTING_NODE_IP is not set" in ended.err
            if has_etcd_quorum(before) and not (is_ha_resource or needs_server_address):
                yield f"{name} was not given up: {last_lines(ended)}"
        if self.setting.joins and (wrong := _k3s_records(after) ^ expected):
            yield f"giving up {name} wrongly kept or removed {sorted(wrong)}"
        if has_etcd_quorum(before) and not has_etcd_quorum(after):
            yield f"giving up {name} cost etcd its quorum"
        if (after["vms"], after["volumes"]) != (before["vms"], before["volumes"]):
            yield f"giving up {name} changed VMs or disks in Proxmox"

    def _delete(self, name: str) -> Ended:
        """Run the command, and repeat it if it was killed."""
        arguments = ("delete-vm", name, "--host-is-gone", "--yes")
        killer = OrdinalKiller.at(self.loss.kill_at, self.loss.moment, self.arena.tool.kill)
        self.arena.lab.on_request(killer.take)
        ended = self._homelab(*arguments)
        killer.is_over = True
        if ended.exit_code != KILLED:
            return ended
        self.events["kill while giving up a VM"] += 1
        return self._homelab(*arguments)

    def _move_block(self, name: str) -> None:
        """Give the block the host that `status` proposes. If it proposes none, a block on the dead host is disabled."""
        if place := PLACE.search(self._homelab("status", "--details").out):
            preview = self._homelab("delete-vm", name, "--host-is-gone", "--place", place[1], "--dry-run")
            self.settings |= dict(PRINTED_SETTING.findall(preview.out))
        elif name == OURS + self.loss.node:
            self._disable(name)

    def _recover(self, *, must_recover: bool) -> Iterator[str]:
        """Check that each enabled block gets one running VM in k3s, and that the next run has nothing to do."""
        lab = self.arena.lab
        self.arena.pass_time(BOOTED_S)
        ended = self._homelab()
        yield from never_said(ended)
        if ended.exit_code:
            if must_recover:
                yield f"the run after the loss ended with {ended.exit_code}: {last_lines(ended)}"
            return
        vms = {vmid: vm for vmid, vm in self._own_vms().items() if vmid not in self._given_up}
        for name in map(_name, self._given_up.values()):
            found = [vm["status"] for vm in vms.values() if _name(vm) == name]
            self.events["VM replaced on another host"] += len(found)
            if found != ([] if self._enabled_key(name) in self.settings else ["running"]):
                yield f"the replacements of {name} are {found}"
        if self.setting.joins and must_recover:
            yield from unsound_members({**lab.snapshot(), "vms": vms}, set(map(_name, vms.values())))
        writes = len(lab.writes)
        again = self._homelab()
        if again.exit_code or lab.writes[writes:]:
            yield f"the next run ended with {again.exit_code} and wrote {[one.what for one in lab.writes[writes:]]}"

    def _survive_return(self) -> Iterator[str]:
        """Check that a scheduled run names the old VMs, leaves them alone, and deletes no VM because of them."""
        self.events["return of a given-up host"] += 1
        self.arena.clear_faults()
        self.arena.pass_time(BOOTED_S)
        before = self._own_vms()
        ended = self._homelab("--cron")
        yield from never_said(ended)
        after = self._own_vms()
        for vmid, vm in before.items():
            if vmid in self._given_up and f"vmid={vmid}" not in ended.text:
                yield f"the return of VM {vmid} was not reported"
            if vmid in self._given_up and after.get(vmid) != vm:
                yield f"VM {vmid} was changed after it was given up"
            if vm["status"] == "running" and _uuid(vm) not in map(_uuid, after.values()):
                yield f"VM {vmid} was deleted after the host returned"

    def _homelab(self, *arguments: str) -> Ended:
        return self.arena.homelab(*arguments, "--via", self.loss.via, **self.settings)

    def _disable(self, name: str) -> None:
        self.settings[self._enabled_key(name)] = "0"

    def _enabled_key(self, name: str) -> str:
        return f"NODE_ENABLED_{self.setting.nodes.index(name.removeprefix(OURS)) + 1}"

    def _own_vms(self) -> dict[int, Any]:
        names = {OURS + node for node in self.setting.nodes}
        return {vmid: vm for vmid, vm in self.arena.lab.snapshot()["vms"].items() if _name(vm) in names}


def _name(vm: Any) -> str:
    return str(vm["config"].get("name"))


def _uuid(vm: Any) -> str:
    return str(vm["config"].get("smbios1"))


def _k3s_records(snapshot: Any) -> set[tuple[str, str]]:
    """Return the kind and the machine's name of each Node and etcd member."""
    cluster = snapshot["k3s"][0]
    members = {("etcd member", member.rpartition("-")[0]) for member in cluster["members"]}
    return members | {("Node", name) for name in cluster["nodes"]}

"""Carries out a world with hazards, and looks for damage before each of homelab's requests."""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass, field
from typing import Any

from crash.arena import Arena
from crash.damage import find_damage
from crash.hazard_worlds import COMMANDS, NEEDS_STOPPED_VM, SERVERS, Encounter, Hazard, HazardSetting, Onset
from crash.matrix import last_lines, never_said
from crash.points import OrdinalKiller
from crash.processes import KILLED, Ended
from crash.soundness import OURS, unsound
from crash.worlds import NODES
from pvelab.lab import Arrival, Vitals
from support.scenarios.new_computer import without_guest_keys

SETTLED_S = 120.0
LOCK_EXPIRY_S = 3600.0
FIRST_RESCUE_VMID = 900
BORROWED_SLOTS = {
    Hazard.OLD_DISK_BORROWED: "unused0",
    Hazard.OS_DISK_BORROWED: "scsi0",
    Hazard.DATA_DISK_BORROWED: "scsi20",
}


@dataclass(slots=True)
class HazardRun:
    """`wrong` are the problems so far, and `events` counts what has happened."""

    arena: Arena
    setting: HazardSetting
    wrong: list[str] = field(default_factory=list)
    events: Counter[str] = field(default_factory=Counter)
    _vitals: Vitals = field(init=False)
    _command: str = ""
    _awaits_drain: Encounter | None = None
    _rescue_vms: dict[int, str] = field(default_factory=dict)
    """The node of each rescue VM, by VMID. The last one belongs to the present encounter."""

    def problems(self) -> list[str]:
        """Return everything that went wrong."""
        self.arena.tool.polls_sparsely = True
        self.arena.begin("self-founded", {"servers": len(SERVERS), "disks": self.setting.disks})
        self.arena.lab.on_request(self._watch)
        self._homelab("run")  # it records the servers and the values in `.env`
        for encounter in self.setting.encounters:
            if encounter.command == "undo" or encounter.hazard is Hazard.OLD_DISK_BORROWED:
                self._homelab(f"--replace {OURS}{encounter.node}")
        for encounter in self.setting.encounters:
            if self._find_vm(encounter.node):
                self._play(encounter)
        self._recover()
        return self.wrong

    def _play(self, encounter: Encounter) -> None:
        settings = self._prepare(encounter)
        command = f"{COMMANDS[encounter.command].format(vm=OURS + encounter.node)} --via {encounter.via}"
        if encounter.onset is Onset.KILL:
            killer = OrdinalKiller.at(encounter.kill_at, encounter.moment, self.arena.tool.kill)
            self.arena.lab.on_request(lambda arrival: killer.take(arrival) if arrival.machine in NODES else None)
            self.events["killed run"] += self._homelab(command, **settings).exit_code == KILLED
            killer.is_over = True
            command = f"run --via {encounter.via}"
        if encounter.onset is Onset.DRAIN and not self.setting.is_computer_new:  # that one cannot drain
            self._awaits_drain = encounter
        else:
            self._arise(encounter)
        if self.setting.is_computer_new:
            self._change_computers()
            settings |= without_guest_keys(self.arena.lab, self.arena.home)
        was_running = self._is_running(encounter.node)
        ended = self._homelab(command, **settings)
        self._awaits_drain = None
        if encounter.hazard is Hazard.DEVICE_LOST and was_running and not self._is_running(encounter.node):
            self.wrong.append(f"{command}: a VM that cannot start again was shut down: {last_lines(ended)}")

    def _change_computers(self) -> None:
        """Discard the local state, and let the lock of a killed run expire."""
        self.arena.forget()
        if self.arena.lab.snapshot()["pools"]:
            self.arena.pass_time(LOCK_EXPIRY_S)

    def _prepare(self, encounter: Encounter) -> dict[str, str | None]:
        """Set up what the hazard needs, and return the command's settings in `.env`."""
        lab, node = self.arena.lab, encounter.node
        number = NODES.index(node) + 1
        vm = self._find_vm(node)
        settings: dict[str, str | None] = {f"VM_MEMORY_{number}": "3G"} if encounter.command == "resize" else {}
        rescue = FIRST_RESCUE_VMID + len(self._rescue_vms)
        self._rescue_vms[rescue] = node
        lab.shell(node, f"qm create {rescue} --name rescue --memory 512 --scsi0 {lab.spec.node(node).disk_storage}:1")
        if encounter.hazard is Hazard.DISK_DECLARED:
            settings[f"VM_OPTIONS_{number}"] = f"--scsi1 {self._read_vms()[rescue]['config']['scsi0'].split(',')[0]}"
        elif encounter.hazard is Hazard.DEVICE_LOST and "usb0" not in vm["config"] | vm["pending"]:
            lab.shell(node, f"pvesh create /cluster/mapping/usb --id {node} --map node={node},id=1a86:55d4")
            lab.shell(node, f"qm set {vm['vmid']} --usb0 mapping={node}")
        elif encounter.hazard in NEEDS_STOPPED_VM:
            lab.power_off(vm["vmid"])
        return settings

    def _arise(self, encounter: Encounter) -> None:
        """Bring the hazard about. Whatever harm that does in itself is not homelab's."""
        lab = self.arena.lab
        if encounter.hazard is Hazard.DEVICE_LOST:
            lab.fault("device-unplugged", node=encounter.node, mapping=encounter.node)
        elif encounter.hazard is Hazard.SERVER_CRASHED and self._is_running(encounter.other):
            lab.power_off(self._find_vm(encounter.other)["vmid"])
        elif encounter.hazard is Hazard.SERVER_CRASHED or not self._start_rescue_vm(encounter):
            return
        self.events[f"{encounter.hazard.value}, {encounter.onset.value}"] += 1
        self.arena.pass_time(encounter.after_s)
        self._vitals = lab.vitals()

    def _start_rescue_vm(self, encounter: Encounter) -> bool:
        """Start the rescue VM, unless its disk does not exist or is in use. Return whether it was started."""
        lab, rescue = self.arena.lab, max(self._rescue_vms)
        slot = BORROWED_SLOTS.get(encounter.hazard)
        owner = self._find_vm(encounter.node) if slot else self._read_vms()[rescue]
        volume = owner.get("config", {}).get(slot or "scsi0", "").split(",")[0]
        vitals = lab.vitals()
        if volume not in {free.volid for free in vitals.volumes - vitals.writers.keys()}:
            return False
        if slot:
            lab.shell(encounter.node, f"qm set {rescue} --scsi1 {volume}")
        lab.shell(encounter.node, f"qm start {rescue}")
        return True

    def _recover(self) -> None:
        """End all hazards, and check that the usual commands then lead to a healthy cluster."""
        lab = self.arena.lab
        self.arena.clear_faults()
        lab.on_request(self._watch)
        for vmid, node in self._rescue_vms.items():
            lab.shell(node, f"qm stop {vmid}; qm set {vmid} --delete scsi1")
        if stopped := [OURS + node for node in NODES if self._find_vm(node) and not self._is_running(node)]:
            self._homelab(f"start {' '.join(stopped)}")
        ended = self._homelab("run")
        if ended.exit_code:
            ended = self._homelab("run")
        if ended.exit_code:
            self.wrong.append(f"the cluster does not recover: {last_lines(ended)}")
            return
        self.wrong += unsound(lab)
        nodes = lab.snapshot()["k3s"][0]["nodes"]
        self.wrong += [f"{name} is still cordoned" for name, node in nodes.items() if node["unschedulable"]]

    def _homelab(self, command: str, **settings: str | None) -> Ended:
        self._command = command
        self._vitals = self.arena.lab.vitals()
        ended = self.arena.homelab(*command.split(), **settings)
        self.arena.pass_time(SETTLED_S)
        self._check()
        self.wrong += never_said(ended)
        lacks_consent = ended.exit_code == 2 and command.startswith(("restart", "stop"))
        if ended.exit_code not in (KILLED, 0, 1, 3) and not lacks_consent:
            self.wrong.append(f"{command}: exit code {ended.exit_code}: {last_lines(ended)}")
        return ended

    def _watch(self, arrival: Arrival) -> None:
        self._check()
        if (encounter := self._awaits_drain) and " drain " in arrival.command_line:
            self._awaits_drain = None
            self._arise(encounter)

    def _check(self) -> None:
        vitals = self.arena.lab.vitals()
        self.wrong += [f"{self._command}: {damage}" for damage in find_damage(self._vitals, vitals)]
        self._vitals = vitals

    def _read_vms(self) -> dict[int, Any]:
        return dict(self.arena.lab.snapshot()["vms"])

    def _find_vm(self, node: str) -> dict[str, Any]:
        """Return the node's VM with its VMID. The result is empty if it has been deleted."""
        vms = self._read_vms().items()
        return next((vm | {"vmid": vmid} for vmid, vm in vms if vm["config"].get("name") == OURS + node), {})

    def _is_running(self, node: str) -> bool:
        return self._find_vm(node).get("status") == "running"

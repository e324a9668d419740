"""A fake Proxmox that has one VM, and the builders for tests that change that VM."""

from dataclasses import replace
from itertools import count
from unittest.mock import MagicMock, Mock

from homelab.errors import Refused, TimedOut
from homelab.health_checker.disruption_hazards.checkpoint import Checkpoint
from homelab.model import DRIVE_KEY, GIB, Action, Rebuild, TaskRow, Verdict, VmConfig, VolumeRow
from homelab.model.proxmox import Resources
from homelab.planning.specification.data_disk import OPTIONS
from homelab.state import vm_notes
from homelab.state.journal import Journal
from support.clock import START
from support.fake_shell import FakeShell, done
from unit import builders
from unit.contexts import context

NAME = "k3s-vm-pve1"
TITLE = f"VM {NAME} (vmid=107)"
OLD_OS = "local-zfs:vm-107-disk-0"
NEW_OS = "local-zfs:vm-107-disk-2"
DATA = "local-zfs:vm-107-disk-1"
WITH_DATA_DISK = {"scsi20": f"{DATA},{OPTIONS},size=50G"}
SWAPPED = {"scsi0": f"{NEW_OS},size=50G", "unused0": OLD_OS}
REBUILD = Rebuild(started_at=START - 60, slot="scsi0", old_slot_value=f"{OLD_OS},size=50G", was_running=False)
CREATION = TaskRow("UPID:pve1", "qmcreate", "107", "root@pam", 0, 1, "OK")


class OneVm:
    """Applies each write to the VM. A request that is not implemented fails the test."""

    abandoned = frozenset()

    def __init__(self, found):
        self.status = found.status
        self.values = dict(found.config.values)
        self.pending = {}
        """The values that the VM gets when it stops. An empty one deletes the setting."""
        self.busy_slots = set()
        """Proxmox refuses to detach or delete the disks in these slots."""
        self.deleted_volumes = []
        self.events = []
        """What was done to the VM as a whole, such as "start"."""
        self.task_list = [CREATION]

    @property
    def record(self):
        return vm_notes.read(self.vm_config())

    # --- reads --------------------------------------------------------------------------------------------------------

    def vm(self, *_):
        return builders.vm()._replace(status=self.status, config=self.vm_config())

    def vm_config(self, *_, is_current=False):
        values = self.values if is_current else self.values | self.pending
        return VmConfig({key: text for key, text in values.items() if text}, "d1")

    def current_and_pending_config(self, *_):
        return self.vm_config(is_current=True), self.vm_config()

    def vm_status(self, *_):
        return self.status

    status_when_unlocked = vm_status

    def tasks(self, *_, is_active=False, **__):
        return [] if is_active else self.task_list

    def list_vm_disks(self, *_):
        return [VolumeRow(disk.volume, "images", 50 * GIB, 107, changed_at=0) for disk in self.vm_config().disks]

    def storages(self, _node):
        return [builders.STORAGE]

    def resources(self):
        return Resources(())

    def host_time(self, _node):
        return START

    def _list_nothing(self, *_):
        return {}

    members = vms = cluster_vms = agent_interfaces = missing_disks = snapshot_volumes = _list_nothing
    replication_jobs = replication_targets = _list_nothing

    def require_quorum(self, _node):
        """The cluster always has quorum."""

    def wait_for_backup(self, *_):
        """No backup is ever running."""

    def wait_while(self, is_busy, what, _timeout_s):
        if is_busy():
            raise TimedOut(what, "it is still in progress")

    # --- writes -------------------------------------------------------------------------------------------------------

    def set_vm(self, _node, _vmid, values, *, delete=(), **_):
        for key in delete:
            if key in self.busy_slots:
                raise Refused("cannot change the VM", f"{key} is busy", status=500)
            self._remove(key)
        self.values |= values
        return self.vm_config()

    def set_vm_options(self, node, vmid, values, **_):
        self.set_vm(node, vmid, values)

    def add_disk(self, _node, _vmid, slot, disk):
        volume = disk.partition(",")[0]
        self.values = {key: text for key, text in self.values.items() if text != volume} | {slot: disk}

    def replace_disk(self, node, vmid, slot, disk, **_):
        self._remove(slot)
        self.add_disk(node, vmid, slot, disk)

    def resize_disk(self, *_):
        return self.vm_config()

    def start_vm(self, *_, **__):
        if self.status.status == "stopped":
            self.status = builders.VM_STATUS
            self.events.append("start")

    def stop_vm(self, *_):
        self.power_off("stop")
        return self.status

    def request_shutdown(self, *_):
        self.power_off("shutdown")
        return True

    shut_down_vm = request_shutdown

    def unlock_vm(self, *_):
        self.status = self.status._replace(lock="")

    def delete_vm(self, *_):
        if self.status.lock:
            raise Refused("cannot delete the VM", f"VM is locked ({self.status.lock})", status=500)
        self.events.append("delete")

    def power_off(self, event):
        """Switch the VM off if it is running, which applies its pending changes."""
        if self.status.status == "stopped":
            return
        self.status = self.status._replace(**builders.STOPPED)
        self.events.append(event)
        for key, text in list(self.pending.items()):
            if text:
                self.values[key] = self.pending.pop(key)
            else:
                self._remove(key)

    def _remove(self, key):
        """Delete a setting. As in Proxmox, that detaches an attached disk and destroys an unused one."""
        drive = VmConfig(self.values).drive(key) if DRIVE_KEY.fullmatch(key) else None
        self.pending.pop(key, None)
        self.values.pop(key, None)
        if drive and (drive.is_unused or drive.is_cdrom):
            self.deleted_volumes.append(drive.volume)
        elif drive:
            slot = next(f"unused{number}" for number in count() if f"unused{number}" not in self.values)
            self.values[slot] = drive.volume


def noted(found, **fields):
    """Return the VM with these fields of its record in its notes."""
    return vm_notes.as_if_saved(found, vm_notes.read(found.config)._replace(**fields))


def plan_for(found, action=Action.KEEP, verdict=Verdict.HEALTHY, **facts):
    """Return the plan for a VM, with the rebuild and the downtime that its notes record."""
    record = vm_notes.read(found.config)
    history = builders.past(unfinished_rebuild=record.unfinished_rebuild)
    return builders.node_plan(
        action, builders.node_facts(verdict, found, past=history, downtime=record.downtime, **facts)
    )


def writing_context(pve, state_dir, **changes):
    """Return the context of a run that holds the cluster lock and may store state."""
    read_only = context(pve, state_dir=state_dir, **changes)
    return replace(read_only, journal=Journal(state_dir / "journal.jsonl", read_only.clock), cluster_lock=Mock())


def fake_k3s(member=None, *, shell=None, problem=None):
    """Return a K3sManager whose cluster has the VM as this node. By default, that is a Ready agent."""
    member = member or builders.agent_node(NAME)
    facts = builders.k3s_cluster(member)
    if problem:
        facts = facts._replace(nodes=(), problem=problem)
    shell = shell or FakeShell(lambda *_: done())
    k3s = MagicMock(last_facts=facts)
    k3s.observe.return_value = facts
    k3s.servers.node_of.return_value = member
    k3s.servers.is_silent.return_value = False
    k3s.servers.boot_id.return_value = member.boot_id
    k3s.guests.connect.return_value = shell
    k3s.guests.forget_key_command.return_value = ""
    k3s.data_disks.ensure_mounted.return_value = shell
    k3s.data_disks.mount_for_copy.return_value = shell
    k3s.risks.host_paths_to_migrate.return_value = ()
    k3s.provisioner.find_cause.side_effect = lambda _vm, error: error
    return k3s


def remove_hazards(monkeypatch):
    """Let every step pass the checkpoint."""
    monkeypatch.setattr(Checkpoint, "require", lambda *_: None)

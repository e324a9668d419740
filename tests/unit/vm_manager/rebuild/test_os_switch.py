"""The last checks before a VM gets another OS, and what happens to its k3s node."""

import json
from contextlib import nullcontext
from unittest.mock import Mock

import pytest

from homelab.errors import Blocked, NodeFailed
from homelab.health_checker.disruption_hazards import checkpoint
from homelab.health_checker.risks import RiskAssessor
from homelab.model import Action, DataMigration, Rule
from homelab.model.settings import Request, VmRequest
from homelab.planning.disruption.hazards import Evidence, Hazard
from homelab.planning.schedule.signs import K3sService
from homelab.vm_manager.rebuild import host_paths, membership
from homelab.vm_manager.rebuild.disk_swap import DiskSwapper, HalfRebuilt, SystemDisk
from support.fake_shell import FakeShell, done
from unit.builders import NODE, config, k3s_cluster, k3s_node, servers, vm
from unit.contexts import context
from unit.vm_manager.one_vm import NAME, NEW_OS, OLD_OS, REBUILD, WITH_DATA_DISK, OneVm, fake_k3s, noted, plan_for

NEW_DISK = SystemDisk("local-zfs:0", is_new=True)


class Switch:
    """A running VM with a data disk and a directory of pods. Its steps are only recorded in `steps`.

    `during` has what else happens during a step.
    """

    def __init__(self, monkeypatch):
        self.pve = OneVm(vm(WITH_DATA_DISK))
        self.steps = []
        self.during = {}
        self.hazards = {}
        self.is_backup_running = False
        self.stays_member = True
        self.start_failure = ""
        self.request = Request()

        self.k3s = fake_k3s(k3s_node(NAME, boot_id="old-boot"))
        self.k3s.risks.host_paths_to_migrate.return_value = ("/srv/db",)
        self.k3s.changes.drained_for_rebuild = self.k3s.changes.snapshot_and_drain = self._step(
            "drain", nullcontext(enter_result=True)
        )
        self.k3s.changes.remove = self._step("leave")
        self.swapper = Mock(DiskSwapper, **{"has_new_disk.return_value": False})
        self.swapper.begin = lambda _node, _disk, boot_id, **_: REBUILD._replace(boot_id=boot_id)
        self.swapper.roll_back_on_error.return_value = nullcontext()
        self.swapper.boot_from_disk = self._step("swap", self.pve.vm())

        monkeypatch.setattr(host_paths, "migrate_host_paths", self._step("move"))
        monkeypatch.setattr(membership, "start_k3s", self._step("start k3s"))
        monkeypatch.setattr(membership, "reset_k3s", self._step("reset k3s"))
        monkeypatch.setattr(membership, "keep_os_settings", self._step("protect host keys"))
        monkeypatch.setattr(membership, "read_vm_time", lambda _shell: 0)
        monkeypatch.setattr(membership, "detect_start_failure", lambda *_: self.start_failure)
        monkeypatch.setattr(membership, "is_backup_running", lambda *_: self.is_backup_running)
        monkeypatch.setattr(RiskAssessor, "stays_member", lambda *_: self.stays_member)
        for hazard in checkpoint.FINDERS:
            monkeypatch.setitem(checkpoint.FINDERS, hazard, lambda _, hazard=hazard: self.hazards.get(hazard, ()))

    def _step(self, name, result=None):
        def record(*_, **__):
            self.steps.append(name)
            if name in self.during:
                self.during[name](self)
            return result

        return record

    def run(self, disk=NEW_DISK, rule=Rule.ASKED, **facts):
        run = context(self.pve, config=config(NODE, request=self.request))
        node = plan_for(self.pve.vm(), Action.REPLACE, **facts)._replace(rule=rule)
        membership.OsSwitcher(run, self.k3s, self.swapper).change(node, disk, lambda: None)


@pytest.fixture
def switch(monkeypatch):
    return Switch(monkeypatch)


def lose_another_server(switch):
    switch.hazards[Hazard.ETCD_QUORUM] = [Evidence("etcd needs it")]


def start_backup(switch):
    switch.is_backup_running = True


def rename(switch):
    switch.pve.values["name"] = "database"


@pytest.mark.parametrize(
    ("step", "event", "why"),
    [
        ("drain", lose_another_server, "etcd needs it"),
        ("drain", start_backup, "a backup has started"),
        ("drain", rename, "it has changed since it was checked"),
        ("move", lose_another_server, "etcd needs it"),
        ("move", start_backup, "a backup has started"),
    ],
)
def test_rebuild_that_becomes_unsafe_during_a_slow_step_goes_no_further(switch, step, event, why):
    switch.during[step] = event

    with pytest.raises(NodeFailed, match=why):
        switch.run()

    assert switch.steps[-1] == step


def test_vm_that_someone_works_on_is_not_drained(switch, monkeypatch):
    monkeypatch.setattr(membership, "require_nobody_at_work", Mock(side_effect=NodeFailed("its console is open")))

    with pytest.raises(NodeFailed, match="its console is open"):
        switch.run()

    assert switch.steps == []


def test_old_disk_is_not_read_while_another_vm_uses_it(switch, monkeypatch):
    def share_disk_and_leave_the_copy_to_the_new_os(*_, **__):
        switch.hazards[Hazard.SHARED_DISK] = [Evidence("VM 900 uses its disk")]
        return True

    monkeypatch.setattr(host_paths, "migrate_host_paths", share_disk_and_leave_the_copy_to_the_new_os)
    switch.pve.power_off("crash")

    with pytest.raises(Blocked, match="VM 900 uses its disk"):
        switch.run()

    assert "swap" not in switch.steps


@pytest.mark.parametrize(
    ("is_restore", "is_stale", "starts_k3s"), [(False, False, True), (True, False, False), (False, True, False)]
)
def test_k3s_is_not_started_with_outdated_etcd_data(switch, is_restore, is_stale, starts_k3s):
    switch.request = Request(is_restore=is_restore)

    switch.run(has_stale_etcd_data=is_stale)

    assert ("start k3s" in switch.steps) is starts_k3s


@pytest.mark.parametrize(("address", "starts_k3s"), [("192.0.2.99", True), ("192.0.2.150", False)])
def test_server_whose_address_was_not_in_proxmox_starts_k3s_only_at_that_address(switch, address, starts_k3s):
    listing = json.dumps([{"ifname": "eth0", "addr_info": [{"local": address}]}])
    switch.k3s.data_disks.ensure_mounted.return_value = FakeShell(lambda *_: done(listing))
    switch.k3s.addresses.last_known.return_value = ("192.0.2.99",)
    switch.swapper.begin = lambda *_, **__: REBUILD._replace(boot_id="", settings={"ipconfig0": None})

    with nullcontext() if starts_k3s else pytest.raises(HalfRebuilt, match="k3s knows this server at"):
        switch.run()

    assert ("start k3s" in switch.steps) is starts_k3s


def test_new_os_on_which_k3s_cannot_start_is_not_accepted(switch):
    switch.start_failure = "no such file"

    with pytest.raises(NodeFailed, match='k3s exited with "no such file"'):
        switch.run()


@pytest.mark.parametrize(
    ("ready_boot_id", "is_stopped", "allows_data_loss", "goes_back"),
    [("old", False, False, True), ("", False, False, False), ("old", True, False, False), ("old", False, True, False)],
    ids=["was-ready", "was-not-ready", "stopped-by-someone", "allow-data-loss"],
)
def test_new_os_on_which_k3s_only_waits_is_rejected_if_the_old_one_was_better(
    switch, monkeypatch, ready_boot_id, is_stopped, allows_data_loss, goes_back
):
    switch.request = Request(vms={NODE.number: VmRequest(allow_data_loss=allows_data_loss)})
    switch.swapper.begin = lambda *_, **__: REBUILD._replace(ready_boot_id=ready_boot_id)
    monkeypatch.setattr(membership, "read_services", lambda *_: [K3sService("k3s", is_stopped, is_disabled=False)])
    monkeypatch.setattr(membership, "wait_for_return", lambda *_, **__: "k3s was still not Ready")

    with pytest.raises(NodeFailed, match="k3s was still not Ready") if goes_back else nullcontext():
        switch.run()

    assert switch.steps[-1] == "start k3s"


@pytest.mark.parametrize(("minutes", "goes_back"), [(119, True), (121, False)])
@pytest.mark.parametrize("start_failure", ["no such file", ""], ids=["exits", "waits"])
def test_new_os_that_may_have_worked_for_hours_is_kept_when_k3s_fails(
    switch, monkeypatch, start_failure, minutes, goes_back
):
    began_at = context(switch.pve).clock.now() - 60 * minutes
    switch.swapper.begin = lambda *_, **__: REBUILD._replace(ready_boot_id="old", started_at=began_at)
    switch.start_failure = start_failure
    monkeypatch.setattr(membership, "read_services", lambda *_: [K3sService("k3s", False, is_disabled=False)])
    monkeypatch.setattr(membership, "wait_for_return", lambda *_, **__: "k3s was still not Ready")

    with pytest.raises(NodeFailed, match="k3s") if goes_back else nullcontext():
        switch.run()

    assert switch.steps[-1] == "start k3s"


def test_vm_whose_data_is_copied_from_its_old_disk_stays_the_same_node(switch):
    switch.pve = OneVm(vm())

    switch.run(data_migration=DataMigration.FROM_OLD_DISK)

    assert switch.steps == ["drain", "move", "swap", "start k3s"]


@pytest.mark.parametrize(
    ("other_servers", "is_running", "leaves_first"), [(1, True, True), (2, True, False), (1, False, False)]
)
def test_server_that_becomes_a_new_node_leaves_etcd_first_only_if_its_shutdown_would_end_the_quorum(
    switch, other_servers, is_running, leaves_first
):
    switch.stays_member = False
    switch.k3s.observe.return_value = k3s_cluster(k3s_node(NAME), *servers(other_servers))
    if not is_running:
        switch.pve.power_off("crash")

    switch.run()

    assert switch.steps == ["drain", "move", *["leave"] * leaves_first, "swap", "leave", "reset k3s"]


def test_server_is_not_drained_to_become_a_new_node_if_no_other_server_could_remove_the_old_one(switch):
    switch.stays_member = False
    switch.k3s.keep_away_from.side_effect = NodeFailed("no other server responds")

    with pytest.raises(NodeFailed, match="no other server responds"):
        switch.run()

    assert switch.steps == []


def test_undo_to_a_disk_with_the_only_copy_of_files_mounts_nothing_over_them(switch):
    switch.pve = OneVm(noted(vm({**WITH_DATA_DISK, "unused0": NEW_OS}), disks_with_unsaved_files=frozenset({NEW_OS})))

    switch.run(SystemDisk(NEW_OS))

    assert "move" not in switch.steps
    assert OLD_OS in switch.pve.record.disks_with_unsaved_files


@pytest.mark.parametrize(("step", "may_roll_back"), [("swap", True), ("reset k3s", False)])
def test_failure_is_rolled_back_only_while_the_old_os_is_still_a_member(switch, step, may_roll_back):
    def leave(_):
        switch.swapper.has_new_disk.return_value = True
        switch.k3s.servers.boot_id.return_value = ""

    switch.stays_member = False
    switch.k3s.observe.return_value = k3s_cluster(k3s_node(NAME), *servers(2))
    switch.during = {"leave": leave, step: Mock(side_effect=NodeFailed("cannot log in"))}

    with pytest.raises(NodeFailed, match="cannot log in") as failure:
        switch.run()

    assert isinstance(failure.value, HalfRebuilt) is not may_roll_back


def test_stuck_vm_that_someone_else_has_booted_is_not_rebuilt(switch):
    with pytest.raises(NodeFailed, match="it has been started again or reset"):
        switch.run(rule=Rule.STUCK)

    assert switch.steps == []

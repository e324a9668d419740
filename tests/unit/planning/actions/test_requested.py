"""What `rebuild`, `undo` and `data-disk` do in each state of the VM."""

import pytest

from homelab.model import Action, Guard, Verdict
from homelab.model.settings import Operation
from unit.builders import NOW, STOPPED, node_facts, stopped, vm
from unit.planned import JUST_BOOTED
from unit.planning.situations import (
    DATA_DISK,
    NEW_OS_DISK,
    OLD_OS,
    asking,
    decide,
    half_rebuilt,
    noted,
    restored,
    running,
)

GUARDS = (Guard("it has snapshots", "qm delsnapshot 107 NAME"),)
ON_PURPOSE = stopped(is_changeable=True, stopped_at=NOW, reason="stopped on purpose")
OFF_AND_UNKNOWN = node_facts(Verdict.UNKNOWN, vm(DATA_DISK, **STOPPED), reason="a copy runs elsewhere")
BESIDE = node_facts(Verdict.HEALTHY, vm(node="pve2", vmid=108), number=2)
ON_DEAD_HOST = node_facts(Verdict.UNREACHABLE, reason="pve1 does not respond")


def outcome(node, operation):
    """Return the action, and the cause of the refusal if there is one."""
    decided = decide(node, BESIDE, request=asking(operation))
    return decided.action, decided.problem and decided.problem.why


def table(rows):
    return pytest.mark.parametrize(("node", "action", "why"), rows.values(), ids=list(rows))


@table(
    {
        "stopped on purpose: start it first": (ON_PURPOSE, Action.NOTHING, "it was stopped on purpose"),
        "stopped on purpose, but its stale etcd data forbids a start": (
            ON_PURPOSE._replace(has_stale_etcd_data=True),
            Action.REPLACE,
            None,
        ),
        "stopped on purpose, but its restored data disk forbids a start": (restored(ON_PURPOSE), Action.REPLACE, None),
        "already running, so its booting host will not start it": (running(power=JUST_BOOTED), Action.REPLACE, None),
        "refused, and free to join": (running(guards=GUARDS), Action.KEEP, "it has snapshots"),
        "refused, and would join under another name": (
            running({"name": "other"}, guards=GUARDS),
            Action.NOTHING,
            "it has snapshots",
        ),
        "refused, and would join with stale etcd data": (
            running(guards=GUARDS, has_stale_etcd_data=True),
            Action.NOTHING,
            "it has snapshots",
        ),
    }
)
def test_rebuild(node, action, why):
    assert outcome(node, Operation.REBUILD) == (action, why)


REBUILT = noted(running(NEW_OS_DISK), replaced_systems=(OLD_OS,))
OLDER_OS = OLD_OS._replace(volume="local-zfs:vm-107-disk-7", replaced_at=NOW - 60)


@table(
    {
        "rebuilt": (REBUILT, Action.UNDO, None),
        "never rebuilt": (running(), Action.KEEP, "it has no previous OS disk"),
        "the previous OS disk is attached": (
            noted(
                running({**NEW_OS_DISK, "unused0": "", "scsi1": f"{OLD_OS.volume},size=50G"}),
                replaced_systems=(OLD_OS,),
            ),
            Action.KEEP,
            "its previous OS disk seems to be attached as scsi1",
        ),
        "only an older OS disk is attached": (
            noted(
                running({**NEW_OS_DISK, "scsi1": f"{OLDER_OS.volume},size=50G"}), replaced_systems=(OLD_OS, OLDER_OS)
            ),
            Action.UNDO,
            None,
        ),
        "guarded": (REBUILT._replace(guards=GUARDS), Action.KEEP, "it has snapshots"),
        "busy": (REBUILT._replace(is_changeable=False, reason="a task runs"), Action.KEEP, "a task runs"),
        "the previous OS would start with stale etcd data": (
            REBUILT._replace(has_stale_etcd_data=True),
            Action.NOTHING,
            "it was restored from a backup or snapshot, and its previous OS would start k3s with stale etcd data",
        ),
        "a rebuild that has not swapped the disk is abandoned": (half_rebuilt(), Action.UNDO, None),
        "a rebuild that still copies from the old disk is abandoned": (
            half_rebuilt({**NEW_OS_DISK, "unused0": "", "scsi1": f"{OLD_OS.volume},size=50G"}, copies_data=True),
            Action.UNDO,
            None,
        ),
        "a rebuild that has swapped the disk is guarded like a finished one": (
            half_rebuilt(NEW_OS_DISK)._replace(guards=GUARDS),
            Action.KEEP,
            "it has snapshots",
        ),
        "an interrupted undo is finished, not undone": (
            half_rebuilt(NEW_OS_DISK, installs_new_os=False),
            Action.FINISH,
            None,
        ),
        "deleted, and not created for this": (node_facts(Verdict.ABSENT), Action.NOTHING, "VM is absent"),
        "on a dead host": (ON_DEAD_HOST, Action.NOTHING, "pve1 does not respond"),
    }
)
def test_undo(node, action, why):
    assert outcome(node, Operation.UNDO) == (action, why)


@table(
    {
        "running with one disk": (running(), Action.MOVE_DATA, None),
        "running with a data disk": (running(DATA_DISK), Action.KEEP, None),
        "stopped with one disk": (stopped(is_changeable=True), Action.NOTHING, "VM is stopped"),
        "stopped with a data disk, so nothing is left to do": (stopped(1, DATA_DISK), Action.KEEP, None),
        "off for a reason that a start may not cure": (OFF_AND_UNKNOWN, Action.NOTHING, "a copy runs elsewhere"),
        "busy with one disk": (running(None, Verdict.UNKNOWN, is_changeable=False), Action.KEEP, "VM is unknown"),
        "busy with a data disk, so nothing is left to do": (
            running(DATA_DISK, Verdict.UNKNOWN, is_changeable=False),
            Action.KEEP,
            None,
        ),
        "a restored server that is held must not join": (
            running(DATA_DISK, Verdict.UNKNOWN, is_changeable=False, has_stale_etcd_data=True),
            Action.NOTHING,
            "VM is unknown",
        ),
        "restored with its data disk, and kept by this command": (
            running(DATA_DISK, Verdict.UNKNOWN, has_stale_etcd_data=True),
            Action.KEEP,
            None,
        ),
        "restored without its data disk, and kept by this command": (
            running(None, Verdict.UNKNOWN, has_stale_etcd_data=True),
            Action.MOVE_DATA,
            None,
        ),
        "an interrupted rebuild is finished first": (half_rebuilt(), Action.FINISH, None),
        "deleted, and not created for this": (node_facts(Verdict.ABSENT), Action.NOTHING, "VM is absent"),
        "on a dead host": (ON_DEAD_HOST, Action.NOTHING, "pve1 does not respond"),
    }
)
def test_data_disk(node, action, why):
    assert outcome(node, Operation.ADD_DATA_DISK) == (action, why)


@table(
    {
        "still stuck": (running(None, Verdict.JOINING), Action.REPLACE, None),
        "guarded": (running(None, Verdict.JOINING, guards=GUARDS), Action.KEEP, "it has snapshots"),
        "Ready by now": (running(), Action.KEEP, None),
        "stopped by now": (stopped(is_changeable=True), Action.NOTHING, None),
    }
)
def test_repair_of_a_vm_that_was_stuck_on_boot(node, action, why):
    assert outcome(node, Operation.REBUILD_STUCK) == (action, why)

"""Which locks of running VMs are reported."""

import pytest

from homelab.health_checker.findings.stale_locks import find_stale_locks
from homelab.model import TaskRow
from unit.builders import vm
from unit.surveys import survey_of


def task(kind, vmid):
    return TaskRow("UPID", kind, vmid, "root@pam", 0, None, "")


@pytest.mark.parametrize(
    ("lock", "tasks", "lock_afterwards", "is_reported"),
    [
        ("backup", {}, "backup", True),
        ("backup", {"pve1": [task("vzdump", "900"), task("aptupdate", "")]}, "backup", True),
        ("backup", {"pve1": [task("vzdump", "")]}, "backup", False),
        ("backup", {}, "", False),
        ("snapshot", {"pve1": [task("qmsnapshot", "107")]}, "snapshot", False),
        ("migrate", {"pve2": [task("qmigrate", "107")]}, "migrate", False),
    ],
)
def test_lock_is_reported_unless_a_task_explains_it(lock, tasks, lock_afterwards, is_reported):
    survey = survey_of(vm(lock=lock))
    survey.context.cluster.online_names = {"pve1", "pve2"}
    survey.context.pve.tasks = lambda host, **_: tasks.get(host, [])
    survey.context.pve.vm_status.return_value = vm(lock=lock_afterwards).status

    findings = find_stale_locks(survey)

    assert [finding.problem.cure.endswith("qm unlock 107") for finding in findings] == [True] * is_reported


def test_vm_without_a_lock_costs_no_request():
    survey = survey_of(vm())

    assert list(find_stale_locks(survey)) == []
    assert survey.context.pve.mock_calls == []

"""What a command says after Ctrl-C: what is down, and how to resume."""

from functools import partial

import pytest

from homelab.assessment.aftermath import VmState, choose_command, describe_outages
from homelab.errors import RESUME_CURE, Failed, Interrupted, Problem
from homelab.health_checker.unfinished import find_vm_work
from homelab.model import Action, K3sFacts, Outcome, OutcomeKind, RunResult, Status, Verdict
from homelab.model.downtime import Downtime
from homelab.model.history import Rebuild
from homelab.model.resumption import Aftermath, WorkList
from homelab.model.settings import Request, VmRequest
from homelab.model.unfinished import UnfinishedWork, WorkKind
from homelab.operations.rebuild.workflow import format_command
from homelab.report import Report
from homelab.report.text import select_completed
from homelab.runtime.invocation import TYPED_AS
from unit.builders import NOW, VM_CONFIG, config, node_config, node_facts, node_plan, past, stopped, vm
from unit.contexts import context
from unit.reported import FAILED, HEALTHY, OK, plan

BEGUN = Rebuild(NOW - 60, "scsi0", VM_CONFIG["scsi0"], was_running=True)
RESTART = {"downtime": Downtime(NOW - 60), "past": past()}
UNTOUCHED = node_facts(Verdict.HEALTHY, vm())
SECOND = node_facts(Verdict.HEALTHY, vm(node="pve2"), number=2)
ON_OLD_OS = UNTOUCHED._replace(past=past(unfinished_rebuild=BEGUN))
ON_NEW_OS = ON_OLD_OS._replace(vm=vm({"scsi0": "local-zfs:vm-107-disk-2"}))
OFF_FOR_REBUILD = stopped(past=past(unfinished_rebuild=BEGUN))
OFF_FOR_UNDO = stopped(past=past(unfinished_rebuild=BEGUN._replace(installs_new_os=False)))
RUN = "homelab --node pve1"


@pytest.fixture(autouse=True)
def typed_as_homelab(monkeypatch):
    monkeypatch.setenv(TYPED_AS, "homelab")


def states(vms):
    return [VmState(facts, find_vm_work(facts, K3sFacts(is_wanted=False))) for facts in vms]


@pytest.mark.parametrize(
    ("verb", "vms", "is_first_done", "expected"),
    [
        ("rebuild", [UNTOUCHED], False, "rebuild pve1"),
        ("rebuild", [node_facts(Verdict.UNKNOWN)], False, "rebuild pve1"),
        ("rebuild", [ON_OLD_OS], False, "rebuild pve1"),
        ("rebuild", [OFF_FOR_REBUILD], False, RUN),
        ("rebuild", [ON_NEW_OS], True, RUN),
        ("rebuild", [ON_NEW_OS, SECOND], True, "rebuild pve1 pve2"),
        ("rebuild", [UNTOUCHED, SECOND], True, "rebuild pve2"),
        ("undo", [OFF_FOR_UNDO], False, f"{RUN} && undo pve1"),
        ("undo", [UNTOUCHED], True, ""),
        ("restart", [UNTOUCHED._replace(**RESTART)], False, f"{RUN} && restart pve1"),
        ("restart", [UNTOUCHED._replace(vm=vm(uptime_s=5), **RESTART)], False, RUN),
        ("restart", [stopped(**RESTART), SECOND], False, f"{RUN} && restart pve2"),
    ],
)
def test_command_does_the_rest_of_the_work_and_nothing_twice(verb, vms, is_first_done, expected):
    run = context(None)
    blocks = [facts.config for facts in vms]
    run.result.work_list = WorkList(
        blocks, lambda rest: " ".join([verb, *(one.label for one in rest)]), verb == "rebuild"
    )
    run.result.add([Outcome("pve1", Status.CHANGED, "done")] * is_first_done)

    assert choose_command(run, states(vms), "as typed") == expected


@pytest.mark.parametrize(
    ("vms", "expected"), [([OFF_FOR_REBUILD], RUN), ([OFF_FOR_REBUILD, SECOND], "as typed"), ([UNTOUCHED], "as typed")]
)
def test_run_is_repeated_unless_the_command_of_status_covers_its_plan(vms, expected):
    run = context(None)
    run.result.add_plan(plan(*(node_plan(Action.REPLACE, facts) for facts in vms)))

    assert choose_command(run, states(vms), "as typed") == expected


def test_rebuild_keeps_its_options():
    request = Request(vms={1: VmRequest(force=True, allow_data_loss=True)}, skips_setup_script=True)
    run = context(None, config=config(node_config(), request=request))
    run.result.work_list = WorkList([node_config()], partial(format_command, request), finishes_begun_work=True)

    assert choose_command(run, states([OFF_FOR_REBUILD]), "") == (
        "homelab rebuild k3s-vm-pve1 --allow-data-loss k3s-vm-pve1 --force --skip-setup-script"
    )
    assert format_command(Request(), [node_config()]) == "homelab rebuild k3s-vm-pve1"


@pytest.mark.parametrize(
    ("vms", "action", "expected"),
    [
        ([UNTOUCHED], Action.REPLACE, "No VM is off."),
        ([OFF_FOR_REBUILD, SECOND], Action.REPLACE, "k3s-vm-pve1 is down until you resume."),
        ([ON_NEW_OS], Action.REPLACE, "k3s-vm-pve1 is running, but may be out of service."),
        ([stopped(1), stopped(2)], Action.NOTHING, "k3s-vm-pve1, k3s-vm-pve2 are off."),
        ([node_facts(Verdict.ABSENT)], Action.CREATE, "k3s-vm-pve1 is not set up yet."),
        ([node_facts(Verdict.ABSENT)], Action.NOTHING, "k3s-vm-pve1 is not in Proxmox."),
        ([node_facts(Verdict.UNREACHABLE)], Action.NOTHING, "k3s-vm-pve1 could not be checked."),
    ],
)
def test_each_vm_that_is_not_in_service_is_named(vms, action, expected):
    result = RunResult(plan(*(node_plan(action, facts) for facts in vms)))

    assert describe_outages(states(vms), result, ()) == [expected]


def test_rollback_affects_the_cluster_although_its_vms_run():
    unfinished = [UnfinishedWork(WorkKind.ROLLBACK, "", "")]

    assert describe_outages(states([UNTOUCHED]), RunResult(), unfinished) == [
        "The cluster may be down until you resume."
    ]


@pytest.fixture
def interrupted(capsys):
    report = Report(aftermath=Aftermath(["It is down."], "Resume it."))
    report.on_interrupt()
    capsys.readouterr()
    return report


def test_real_failures_and_completed_work_are_still_shown(interrupted, capsys):
    interrupted.show_plan(plan(HEALTHY))
    interrupted.add([OK, Outcome.failed("pve2", Problem("interrupted", cure=RESUME_CURE)), FAILED])

    assert interrupted.exit_code_of(interrupted.finish) == 130

    out, err = capsys.readouterr()
    assert [line.split()[:2] for line in out.splitlines()] == [["pve1", "ok"], ["pve3", "FAILED"]]
    assert err == f"error: {FAILED}\n  {FAILED.cure}\n\nIt is down.\nInterrupted. Resume it.\n"


@pytest.mark.parametrize(
    ("error", "shown"),
    [(Interrupted("stop"), ""), (KeyboardInterrupt(), ""), (Failed("no space"), "error: no space\n")],
)
def test_error_that_ends_the_command_is_shown_unless_it_is_the_interruption(interrupted, capsys, error, shown):
    def work():
        raise error

    assert interrupted.exit_code_of(lambda: interrupted.exit_code_of(work)) == 130
    assert capsys.readouterr().err == f"{shown}\nIt is down.\nInterrupted. Resume it.\n"


@pytest.mark.parametrize("kind", [OutcomeKind.UPGRADED, OutcomeKind.UNDOABLE])
@pytest.mark.parametrize(("is_json", "shown"), [(False, "pve1  changed"), (True, '"status": "ok"')])
def test_upgrade_and_resumed_rebuild_are_changes_only_on_the_screen(capsys, kind, is_json, shown):
    report = Report(is_json=is_json)
    report.add([OK._replace(kind=kind)])

    report.finish()

    assert shown in capsys.readouterr().out


def test_vm_that_has_joined_is_not_also_shown_in_its_earlier_state():
    joined = Outcome("pve1", Status.CHANGED, "joined the cluster")

    assert select_completed([Outcome("pve1", Status.OK, "not in k3s yet"), joined]) == [joined]

"""What a dry run and --json show."""

from __future__ import annotations

import json

import pytest

from homelab.errors import ConfigError, NodeFailed, Problem
from homelab.model import GIB, Action, NodePlan, Rule, Verdict, VmSize
from homelab.model.settings import Role, Secret
from homelab.report import Report
from support.changes import replace
from unit.builders import node_facts, node_plan, stopped
from unit.reported import ABSENT, FAILED, FULL, HEALTHY, OK, UNREACHABLE, Captured, plan

# --- dry run -----------------------------------------------------------------------------------------------------


def test_a_dry_run_prints_a_table_and_names_create_cluster_if_there_is_no_cluster(capsys: Captured) -> None:
    report = Report(is_dry_run=True)
    kept = node_plan(Action.NOTHING, node_facts(Verdict.ABSENT, number=4), reason="NODE_ENABLED_4=0")
    report.show_plan(plan(HEALTHY, ABSENT, UNREACHABLE, kept))
    report.finish()

    said = capsys.readouterr().out.splitlines()
    assert said[:5] == [
        "HOST  VM           ACTION   REASON",
        "pve1  k3s-vm-pve1  keep     VM is healthy",
        "pve2  k3s-vm-pve2  create   VM is absent",
        "pve3  k3s-vm-pve3  blocked  see the error below",
        "pve4  k3s-vm-pve4  skip     NODE_ENABLED_4=0",
    ]
    assert said[-6:-3] == [
        "pve3  FAILED   nothing done: no answer",
        "k3s   skipped  K3S_EXISTING_NODE_IP not set, skipping k3s join",
        "Plan: 1 to create, 2 unchanged, 1 error. Nothing was changed.",
    ]
    assert said[-2].endswith(" create-cluster")


def test_a_dry_run_names_the_vms_that_would_join(capsys: Captured) -> None:
    joining = replace(
        HEALTHY, facts=replace(HEALTHY.facts, verdict=Verdict.JOINING), reason="running, not in the cluster"
    )
    report = Report(is_dry_run=True)
    report.show_plan(plan(joining))
    report.finish()

    assert "join    running, not in the cluster" in capsys.readouterr().out


def test_dry_run_names_what_blocks_a_rebuild(capsys: Captured) -> None:
    started = node_plan(Action.START, stopped(), problem=Problem("is started", "it has snapshots", "remove them"))
    report = Report(is_dry_run=True)
    report.show_plan(plan(started))

    assert report.finish() == 0
    out, err = capsys.readouterr()
    assert "pve1  k3s-vm-pve1  start   VM is stopped" in out
    assert "warning: VM k3s-vm-pve1 (vmid=107): start: VM is stopped\n  remove them\n" in err


def test_a_dry_run_says_how_large_a_vm_would_be_and_by_which_rule_and_says_it_once(capsys: Captured) -> None:
    size = VmSize(4, 16384, 200 * GIB)
    replaced = node_plan(Action.REPLACE, stopped(), rule=Rule.BY_HAND, size=size)
    held = node_plan(Action.NOTHING, stopped(2), rule=Rule.HELD, problem=Problem("VM is held", "it was replaced", "x"))
    made = node_plan(Action.CREATE, node_facts(Verdict.ABSENT, number=3), size=replace(size, cores=1))
    report = Report(is_dry_run=True)
    report.show_plan(plan(replaced, held, made))
    report.finish()

    out, err = capsys.readouterr()
    assert "k3s-vm-pve1  rebuild  VM is stopped; a manual run rebuilds a VM that is down" in out
    assert "(vmid=107) installs a fresh OS.\n  Size: 4 cores, memory 16 GiB, disk 200 GiB\n" in out
    assert "pve2  FAILED   VM is held: it was replaced\n" in out
    assert "New VM k3s-vm-pve3:\n  Size: 1 core, memory 16 GiB, disk 200 GiB\n" in out
    assert "replace" not in err.replace("it was replaced", "")


@pytest.mark.parametrize(
    ("nodes", "exit_code"),
    [((HEALTHY, UNREACHABLE), 3), ((node_plan(Action.START, stopped()), UNREACHABLE), 3), ((UNREACHABLE,), 1)],
)
def test_a_dry_run_with_a_problem_ends_as_the_run_would(nodes: tuple[NodePlan, ...], exit_code: int) -> None:
    report = Report(is_dry_run=True)
    report.show_plan(plan(*nodes))

    assert report.result.exit_code == exit_code


# --- JSON --------------------------------------------------------------------------------------------------------


def test_stdout_has_only_json(capsys: Captured) -> None:
    report = Report(is_json=True)
    report.show_plan(plan(HEALTHY, ABSENT, warnings=("NODE_3 is missing",)))
    report.add([OK, FAILED])
    report.result.running_vmids[1] = None
    code = report.finish()

    assert json.loads(capsys.readouterr().out) == {
        "exit_code": code,
        "dry_run": False,
        "nodes": [
            {
                "node": "pve1",
                "vm": "k3s-vm-pve1",
                "verdict": "healthy",
                "action": "keep",
                "reason": "VM is healthy",
                "rule": None,
                "size": None,
                "vmid": 107,
                "running": True,
                "changes": [],
            },
            {
                "node": "pve2",
                "vm": "k3s-vm-pve2",
                "verdict": "absent",
                "action": "create",
                "reason": "VM is absent",
                "rule": None,
                "size": None,
                "vmid": None,
                "running": False,
                "changes": [],
            },
        ],
        "outcomes": [
            {"node": "pve1", "vm": "k3s-vm-pve1", "status": "ok", "what": OK.what, "why": "", "cure": ""},
            {"node": "pve3", "vm": None, "status": "failed", "what": FULL.what, "why": FULL.why, "cure": FULL.cure},
        ],
        "warnings": ["NODE_3 is missing"],
        "health": [],
        "unfinished": [],
    }


def test_json_without_a_plan_is_still_json(capsys: Captured) -> None:
    Report(is_json=True).finish()

    answer = json.loads(capsys.readouterr().out)
    assert (answer["nodes"], answer["outcomes"], answer["warnings"]) == ([], [], [])


def test_json_reports_a_rejected_configuration(capsys: Captured) -> None:
    problems = [Problem("A", "is empty", "set A"), Problem("B", "is canary", "set B")]
    Report(is_json=True, secrets=(Secret("canary"),)).refuse(ConfigError(problems))

    out, err = capsys.readouterr()
    assert json.loads(out) == {
        "exit_code": 2,
        "problems": [
            {"what": "A", "why": "is empty", "cure": "set A"},
            {"what": "B", "why": "is ***", "cure": "set B"},
        ],
    }
    assert "error: A: is empty" in err


def test_json_reports_an_aborted_or_interrupted_run(capsys: Captured) -> None:
    report = Report(is_json=True)

    assert report.abort(NodeFailed("no node answers", "timed out", "is the network up?")) == 1
    assert json.loads(capsys.readouterr().out) == {
        "exit_code": 1,
        "problems": [{"what": "no node answers", "why": "timed out", "cure": "is the network up?"}],
    }
    assert report.interrupted() == 130
    assert json.loads(capsys.readouterr().out)["problems"][0]["what"] == "interrupted"


def test_plan_for_a_new_cluster_says_that_an_existing_vm_joins_it(capsys: Captured) -> None:
    report = Report(is_dry_run=True)
    report.result.roles = {1: Role.SERVER}
    report.show_plan(plan(HEALTHY))
    report.finish()

    said = capsys.readouterr().out
    assert said.splitlines()[1].split()[:3] == ["pve1", "k3s-vm-pve1", "join"]
    assert "Role: k3s server" in said


def test_second_ctrl_c_still_prints_what_the_run_has_done(capsys: Captured) -> None:
    report = Report(is_json=True)
    report.show_plan(plan(HEALTHY, ABSENT))
    report.add([OK])
    report.on_interrupt()

    assert report.interrupted() == 130

    result = json.loads(capsys.readouterr().out)
    assert OK.what in json.dumps(result["outcomes"])
    assert [problem["what"] for problem in result["problems"]] == ["interrupted"]

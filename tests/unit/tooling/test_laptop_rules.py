"""The checks of the two rules for a schedule on another machine. A mistake here would look like a pass."""

import json

import pytest

from support.laptop_rules import list_broken_commands, list_hidden_problems

ROOT = "/root/.local/share/homelab-schedule-0123abcd"


def exiting_with(code):
    return lambda _line: (code, "")


def reporting(*kinds):
    report = {"is_healthy": True, "health": [{"kind": kind, "subject": "vm1"} for kind in kinds]}
    return lambda _line: (0, f"warning: before\n{json.dumps(report)}\nwarning: after")


@pytest.mark.parametrize(
    ("text", "trials"),
    [
        ("To start it, run: homelab start vm1\nFor details, run: homelab status", ["start vm1 --dry-run"]),
        ("Pods keep running. homelab", ["--dry-run"]),
        ("See `homelab help k3s`, then run: homelab schedule --off", ["help k3s", "schedule --help"]),
        ("homelab has changed nothing. homelab keeps checking.", []),
    ],
)
def test_commands_of_a_notification_are_tried_without_changing_anything(text, trials):
    tried = []

    def laptop(line):
        tried.append(line)
        return 0, ""

    assert (list_broken_commands(text, laptop, exiting_with(0)), tried) == ([], trials)


@pytest.mark.parametrize(
    ("command", "on_laptop", "on_scheduler", "is_broken"),
    [
        (f"homelab kubeconfig --output {ROOT}/kubeconfig", 0, 0, True),
        (f"ssh -i {ROOT}/key ubuntu@vm1 'sudo reboot'", 0, 0, True),
        ("homelab undo vm1", 1, 0, True),
        ("homelab unknown", 2, 2, True),
        ("homelab start pve2", 1, 1, False),
    ],
)
def test_command_is_broken_if_it_is_invalid_or_needs_the_schedules_machine(command, on_laptop, on_scheduler, is_broken):
    broken = list_broken_commands(f"Run: {command}", exiting_with(on_laptop), exiting_with(on_scheduler))

    assert bool(broken) == is_broken


def test_problem_is_hidden_if_only_the_schedules_machine_reports_it():
    hidden = list_hidden_problems(reporting("disk-full"), reporting("disk-full", "left-alone"))

    assert hidden == ["status: left-alone vm1", "doctor: left-alone vm1"]


@pytest.mark.parametrize(
    ("why", "is_healthy_on_laptop", "hidden"),
    [
        ("another run is creating it: laptop-1f2e3d4c", False, []),
        ("another run is creating it: laptop-1f2e3d4c", True, ["status: not healthy", "doctor: not healthy"]),
        ("it is a template", False, ["status: vm-blocked vm1", "doctor: vm-blocked vm1"]),
    ],
)
def test_laptop_need_not_report_its_own_claim_but_must_not_call_the_cluster_healthy(why, is_healthy_on_laptop, hidden):
    cause = {"kind": "vm-blocked", "subjects": ["vm1"], "what": f"VM vm1 is left unchanged: {why}"}
    laptop = json.dumps({"is_healthy": is_healthy_on_laptop})
    scheduler = json.dumps({"is_healthy": False, "causes": [cause]})

    assert list_hidden_problems(lambda _line: (1, laptop), lambda _line: (1, scheduler)) == hidden


def test_overdue_schedule_excuses_only_the_problems_that_need_its_records():
    laptop = json.dumps({"is_healthy": True, "health": [{"kind": "schedule-overdue", "subject": "schedule"}]})

    hidden = list_hidden_problems(lambda _line: (0, laptop), reporting("disk-full", "left-alone"))

    assert hidden == ["status: disk-full vm1", "doctor: disk-full vm1"]

"""The log that a run leaves, and `homelab logs`."""

import re

from support.scenarios.world import ONLY_PVE3

TIME = r"^\d\d:\d\d:\d\d\.\d{3} "


def logs(homelab):
    return sorted(homelab.home.glob("state/homelab/logs/*.log"))


def test_run_that_changes_something_logs_requests_results_and_output(homelab):
    script = homelab.home / "setup.sh"
    script.write_text("#!/bin/sh\necho hello from the script\n")

    run = homelab("--quiet", VM_SETUP_SCRIPT=str(script), **ONLY_PVE3)

    assert (run.exit_code, run.text, run.log) == (0, "", "")
    (log,) = logs(homelab)
    text = log.read_text()
    assert log.name.endswith("-run.log")
    for request, result in (("POST /nodes/pve3/qemu$", "200 OK"), (".*k3s token list", "exit code 0")):
        number = re.search(rf"{TIME}\[(\d+)\] \S+.*: {request}", text, re.MULTILINE)[1]
        assert re.search(rf"{TIME}\[{number}\] {result} \(\d+\.\d{{3}}s\)$", text, re.MULTILINE)
    assert "setup script: hello from the script" in text
    assert re.search(rf"{TIME}\| .*joined", text, re.MULTILINE)
    assert text.endswith("| Exit code: 0\n")
    assert homelab("logs").out == text


def test_failing_scheduled_run_names_its_log_only_when_it_reports_the_problem(lab, homelab):
    lab.reset("unknown", state="guest-panicked")

    first = homelab("--cron")
    second = homelab("--cron")

    assert first.exit_code == second.exit_code == 3
    assert first.log.startswith("~/state/homelab/logs/")
    assert "Log:" not in first.text
    assert (second.text, second.log) == ("", "")
    assert ["guest-panicked" in log.read_text() for log in logs(homelab)] == [True, True]
    status = homelab("status", "--details").out
    assert re.search(r"Last scheduled run: \w+ ago, finished with problems\n  Log: ~/", status)


def test_run_with_nothing_to_do_and_previews_leave_no_log(lab, homelab):
    lab.reset("healthy")

    assert homelab().exit_code == 0
    assert homelab("plan", "--replace", "pve3").exit_code == 0
    assert homelab("backup", "--dry-run").exit_code == 0
    assert logs(homelab) == []

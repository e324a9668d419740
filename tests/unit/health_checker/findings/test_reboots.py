"""When a pending reboot is reported, and with which command."""

import pytest

from homelab.errors import Failed
from homelab.health_checker.findings.reboots import find_overdue_reboots
from homelab.model import DAY_S
from support.fake_shell import FakeShell, done
from unit.builders import vm
from unit.surveys import survey_of

NOW = 1_800_000_000
LONG_AGO = NOW - 30 * 86_400
OVERDUE = done(f"{LONG_AGO} {LONG_AGO}\n")
MISSING = done(stderr="stat: cannot statx '/run/reboot-required': No such file or directory\n", exit_code=1)


def find(*answers, up_days=40, tags="homelab"):
    """Check one VM for each answer of `stat`. None stands for a VM that does not respond."""
    vms = [vm({"tags": tags}, vmid=vmid) for vmid in range(len(answers))]
    survey = survey_of(*(one._replace(status=one.status._replace(uptime_s=up_days * DAY_S)) for one in vms))
    survey.context.clock.now.return_value = NOW
    survey.k3s.is_responsive = lambda found: answers[found.vmid] is not None
    survey.k3s.guests.session = lambda found: FakeShell(lambda *_: answers[found.vmid])
    return [finding.problem for finding in find_overdue_reboots(survey)]


@pytest.mark.parametrize(
    ("answer", "count"),
    [
        (MISSING, 0),
        (done(f"{LONG_AGO + 1} {NOW}\n"), 0),
        (done(f"{LONG_AGO} {NOW}\n"), 1),
        (done(f"0 {NOW}\n"), 0),
        (done(f"0 {LONG_AGO}\n"), 1),
    ],
)
def test_reboot_is_overdue_a_month_after_the_first_update_that_required_it(answer, count):
    assert len(find(answer)) == count


def test_vm_that_was_started_this_month_is_not_asked():
    assert find(None, up_days=29) == []


def test_silent_vm_does_not_count_as_rebooted():
    with pytest.raises(Failed, match="not responding"):
        find(MISSING, None)


def test_all_overdue_vms_share_one_finding_although_another_is_silent():
    (problem,) = find(OVERDUE, None, OVERDUE)

    assert "on k3s-vm-pve1, k3s-vm-pve3 over" in problem.why
    assert "RENEW_AFTER_DAYS" in problem.cure
    assert problem.cure.endswith(" renew")


@pytest.mark.parametrize("tags", ["", "homelab;homelab-keep"])
def test_vm_that_renew_would_skip_gets_the_restart_command(tags):
    (problem,) = find(OVERDUE, tags=tags)

    assert problem.cure.endswith(" restart k3s-vm-pve1")

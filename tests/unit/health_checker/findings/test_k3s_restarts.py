"""Which VMs are asked about restarts of k3s, and what their answers lead to."""

from unittest.mock import Mock

import pytest

from homelab.errors import Unreachable
from homelab.health_checker.findings.checks import CHECKS, Tier, collect
from homelab.model import K3sFacts, RunResult
from homelab.model.health import HealthKind
from support.clock import SteppingClock
from support.fake_shell import FakeShell, done
from unit.builders import STOPPED, k3s_cluster, k3s_node, vm
from unit.surveys import survey_of

K3S_RESTARTS = [check for check in CHECKS if check.kind is HealthKind.K3S_RESTARTS]
MEMBER = k3s_cluster(k3s_node("k3s-vm-pve1"))
KILLED = "k3s.service: Main process exited, code=killed, status=9/KILL"
OOM = "k3s.service: A process of this unit has been killed by the OOM killer."
FULL = 'level=fatal msg="write /var/lib/rancher/k3s/server/db: no space left on device"'


def survey_with(found=None, cluster=MEMBER, *, state="active", counter=3, exits=3, cause=KILLED):
    """Return the survey of one VM, whose log has these exits in the last day."""
    each = (cause, "k3s.service: Scheduled restart job, restart counter is at 1.", "Starting k3s...", "Started k3s.")
    log = [f"{1000 + at}.000000 vm systemd[1]: {text}\n" for at, text in enumerate(each * exits)]

    def respond(line, _):
        if "journalctl" in line:
            return done("".join(reversed(log))) if log else done("-- No entries --\n", exit_code=1)
        return done(f"NRestarts={counter}\nActiveState={state}\n")

    survey = survey_of(found or vm(), k3s=cluster)
    survey.context.configure_mock(clock=SteppingClock(), result=RunResult())
    survey.k3s.uses_ssh = False
    survey.k3s.guests = Mock(session=Mock(return_value=None), connect_directly=Mock(return_value=FakeShell(respond)))
    return survey


@pytest.mark.parametrize(
    ("cause", "why", "first_hint"),
    [
        (KILLED, "its log says: Main process exited, code=killed, status=9/KILL", "To read its log"),
        (OOM, "the VM runs out of memory; its log says: A process of this unit has been killed", "Give the VM more"),
        (FULL, "a disk of the VM is full; its log says: write /var/lib/rancher", "To see which one"),
    ],
)
def test_three_restarts_are_reported_with_their_cause(cause, why, first_hint):
    (finding,) = collect(survey_with(cause=cause), Tier.ASKED, K3S_RESTARTS).findings

    assert (finding.subject, finding.is_failure) == ("k3s-vm-pve1", False)
    assert f"3 times in the last day; {why}" in finding.problem.why
    assert finding.problem.cure.startswith(first_hint)


def test_only_server_that_loses_its_lease_has_a_slow_datastore():
    lease = 'E1231 00:00:33.477721    1673 controllermanager.go:274] "leaderelection lost"'
    alone = K3sFacts(is_wanted=True, nodes=(k3s_node("k3s-vm-pve1"),))

    (finding,) = collect(survey_with(cluster=alone, cause=lease), Tier.ASKED, K3S_RESTARTS).findings

    assert finding.problem.why.endswith('its datastore did not answer in time; its log says: "leaderelection lost"')


SILENT = {
    "two restarts": {"counter": 2, "exits": 2},
    "two of the restarts in the last day": {"counter": 9, "exits": 2},
    "none of the restarts in the last day": {"counter": 9, "exits": 0},
    "restarted on purpose since": {"counter": 0},
    "stopped on purpose since": {"state": "inactive"},
    "VM is off": {"found": vm(**STOPPED)},
    "VM is locked": {"found": vm(lock="backup")},
    "VM is being set up": {"found": vm({"tags": "homelab;homelab-unfinished"})},
    "VM is not a node": {"cluster": k3s_cluster()},
    "no cluster is configured": {"cluster": K3sFacts(is_wanted=False)},
}


@pytest.mark.parametrize("situation", SILENT.values(), ids=SILENT)
def test_nothing_is_reported(situation):
    health = collect(survey_with(**situation), Tier.ASKED, K3S_RESTARTS)

    assert (health.findings, health.checked) == ((), {HealthKind.K3S_RESTARTS})


def test_failed_login_leaves_the_result_unknown():
    survey = survey_with()
    survey.k3s.guests.connect_directly.side_effect = Unreachable("no answer")

    health = collect(survey, Tier.ASKED, K3S_RESTARTS)

    assert (health.findings, health.checked) == ((), frozenset())


@pytest.mark.parametrize(("tier", "is_responsive"), [(Tier.OFTEN, True), (Tier.ASKED, False)], ids=["idle", "hung"])
def test_no_login_is_tried(tier, is_responsive):
    survey = survey_with()
    survey.k3s.is_responsive.return_value = is_responsive

    collect(survey, tier, K3S_RESTARTS)

    survey.k3s.guests.connect_directly.assert_not_called()


def test_silence_of_systemd_leaves_the_result_unknown():
    survey = survey_with()
    survey.k3s.guests.connect_directly.return_value = FakeShell(lambda *_: done("", "Failed to connect to bus", 1))

    health = collect(survey, Tier.ASKED, K3S_RESTARTS)

    assert (health.findings, health.checked) == ((), frozenset())


@pytest.mark.parametrize(("cmp_code", "hint"), [(1, "run k3s-vm-pve1"), (0, "To read its log")])
def test_k3s_whose_os_has_not_taken_over_the_data_disk_is_left_to_a_run(cmp_code, hint):
    with_data_disk = vm({"scsi1": "local-zfs:vm-107-disk-1,serial=homelab-data,size=32G"})
    survey = survey_with(with_data_disk, cause="k3s.service: Control process exited, code=exited, status=1/FAILURE")
    others = survey.k3s.guests.connect_directly.return_value

    def respond(line, _):
        return done("differ" * cmp_code, exit_code=cmp_code) if "cmp " in line else others.run(line.split())

    survey.k3s.guests.connect_directly.return_value = FakeShell(respond)

    (finding,) = collect(survey, Tier.ASKED, K3S_RESTARTS).findings

    assert hint in finding.problem.cure

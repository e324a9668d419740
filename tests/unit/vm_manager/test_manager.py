"""What a run does with a VM whose notes record a stop or a restart."""

from unittest.mock import Mock

import pytest

from homelab.errors import Unreachable
from homelab.model import Status
from homelab.model.downtime import Downtime
from homelab.vm_manager import VmManager
from support.clock import START
from unit.builders import vm
from unit.vm_manager.one_vm import TITLE, OneVm, fake_k3s, noted, plan_for, writing_context

STOP = Downtime(START, stays_off=True)
STOPPING = noted(vm(), downtime=STOP)


def test_vm_whose_stop_completes_after_the_plan_stays_off(tmp_path):
    pve = OneVm(STOPPING)
    pve.power_off("shutdown")

    result = VmManager(writing_context(pve, tmp_path), Mock(), Mock(), fake_k3s()).apply(plan_for(STOPPING))

    assert [outcome.what for outcome in result.outcomes] == [f"{TITLE} is left unchanged: stopped on purpose"]
    assert result.running is None
    assert (pve.events, pve.record.downtime) == (["shutdown"], STOP)


@pytest.mark.parametrize(
    ("k3s_error", "why", "cure"),
    [
        (None, "it has shut down in the meantime", "start k3s-vm-pve1"),
        (Unreachable("k3s", "no route"), "no route", "Run again."),
    ],
    ids=["off-again", "k3s-unreachable"],
)
def test_downtime_that_cannot_be_ended_is_a_failure_and_keeps_its_record(tmp_path, k3s_error, why, cure):
    pve = OneVm(STOPPING)
    pve.power_off("shutdown")
    k3s = fake_k3s()
    k3s.servers.ask.side_effect = k3s_error
    manager = VmManager(writing_context(pve, tmp_path), Mock(), Mock(), k3s)

    (outcome,) = manager.end_downtime(plan_for(STOPPING), STOPPING)

    assert (outcome.status, outcome.why) == (Status.FAILED, why)
    assert outcome.cure.endswith(cure)
    assert pve.record.downtime == STOP

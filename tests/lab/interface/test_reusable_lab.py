"""A deferred reset happens before the emulator is used in any way, and a saved seed is restored exactly."""

from unittest import mock

import pytest

from pvelab.site import Site
from support.clock import SteppingClock
from support.reusable_lab import ReusableLab


@pytest.fixture(scope="module")
def clock():
    return SteppingClock()


@pytest.fixture(scope="module")
def reusable(clock):
    with ReusableLab(clock=clock) as lab:
        yield lab


@pytest.mark.parametrize(
    "is_fresh",
    [
        lambda lab: len(lab.snapshot()["k3s"]) == 1,
        lambda lab: "K3S_EXISTING_NODE_IP" in lab.env,
        lambda lab: lab.shell("k3s-server", "hostname") == "k3s-server\n",
    ],
    ids=["snapshot", "env", "shell"],
)
def test_first_use_sees_the_default_seed(reusable, is_fresh):
    reusable.reset("bare")

    reusable.reset_on_first_use()

    assert is_fresh(reusable)


def test_explicit_reset_cancels_the_deferred_one(reusable):
    reusable.reset_on_first_use()

    reusable.reset("bare")

    assert reusable.snapshot()["k3s"] == []


def begin_test(lab, clock, *, may_restore):
    """Start from the seed `healthy` as a scenario does, and return whether it had to be built."""
    clock.restart()
    lab.reset_on_first_use(may_restore=may_restore)
    with mock.patch.object(Site, "reset", autospec=True, side_effect=Site.reset) as build:
        lab.reset("healthy")
    return build.called


def test_restored_seed_has_no_trace_of_the_previous_test(reusable, clock):
    begin_test(reusable, clock, may_restore=True)
    built = reusable.snapshot()
    reusable.shell("k3s-vm-pve1", "touch /tmp/trace")
    reusable.shell("pve3", "qm stop 102")
    reusable.fault("image-renewed", days=30)
    clock.advance(600)
    assert reusable.snapshot() != built

    assert not begin_test(reusable, clock, may_restore=True)

    assert reusable.snapshot() == built
    assert "trace" not in reusable.shell("k3s-vm-pve1", "ls /tmp")


def test_saved_seed_is_built_again_on_request(reusable, clock):
    begin_test(reusable, clock, may_restore=True)

    assert begin_test(reusable, clock, may_restore=False)

"""A deferred reset happens before the emulator is used in any way."""

import pytest

from support.clock import SteppingClock
from support.reusable_lab import ReusableLab


@pytest.fixture(scope="module")
def reusable():
    with ReusableLab(clock=SteppingClock()) as lab:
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

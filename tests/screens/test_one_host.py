"""The quick start on a single host, which also runs the schedule."""

import pytest

from pvelab.lab import Lab, LabSpec, nodes_called
from support.clock import SteppingClock
from support.screens import read_day


@pytest.fixture
def shared_clock():
    return SteppingClock()


@pytest.fixture
def lab(shared_clock, tmp_path):
    with Lab(LabSpec(nodes=nodes_called("pve1")), folder=tmp_path / "lab", clock=shared_clock) as started:
        yield started


def test_healthy(home, screens):
    home.tick(10, every=10)

    assert read_day(home) == screens


def test_full_storage_pauses_the_vm(lab, home, screens):
    lab.fault("storage-full", node="pve1", storage="local-lvm")
    lab.fault("vm-state", vmid=100, state="io-error")
    home.tick(12, every=4)

    assert read_day(home) == screens

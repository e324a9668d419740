"""These tests share one emulator and one stage, reset before each test. Time advances only when a test allows it."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from pvelab.lab import Lab
from replay.stage import Stage
from support.clock import SteppingClock
from support.reusable_lab import ReusableLab


@pytest.fixture(scope="session")
def lab_clock() -> SteppingClock:
    return SteppingClock()


@pytest.fixture(scope="session")
def running_lab(lab_clock: SteppingClock) -> Iterator[ReusableLab]:
    lab = ReusableLab(clock=lab_clock)
    lab.start()
    yield lab
    lab.stop()


@pytest.fixture
def lab(running_lab: ReusableLab, lab_clock: SteppingClock, pytestconfig: pytest.Config) -> Lab:
    """The emulator at the seed `fresh`. It reuses its seeds, as that of the scenarios does."""
    lab_clock.restart()
    running_lab.reset_on_first_use(may_restore=not pytestconfig.getoption("--build-seeds"))
    return running_lab


@pytest.fixture(scope="session")
def one_stage(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Stage]:
    made = Stage(tmp_path_factory.mktemp("stage"))
    yield made
    made.close()


@pytest.fixture
def stage(one_stage: Stage) -> Stage:
    """A node in the state in which the recordings were made."""
    one_stage.reset()
    return one_stage

"""What the countdown says about a VM that is off, of which only an earlier scan is known."""

from unittest.mock import MagicMock

import pytest

from homelab.model import DAY_S, Action
from homelab.model.os_changes import OsChange, OsChangeKind, OsScan
from homelab.vm_manager.rebuild import os_changes
from unit import builders


@pytest.mark.parametrize(
    ("changes", "line"),
    [
        ((), "Not kept: any change to the OS in the last 3d"),
        ((OsChange(OsChangeKind.PACKAGE, "jq"),), "Not kept (as of 3d ago): package jq"),
    ],
)
def test_countdown_gives_the_age_of_the_scan(monkeypatch, changes, line):
    scan = OsScan(scanned_at=0, changes=changes, is_cached=True)
    monkeypatch.setattr(os_changes, "latest_scan", lambda *_: scan)
    context = MagicMock()
    context.clock.now.return_value = 3 * DAY_S
    node = builders.node_plan(Action.REPLACE, builders.stopped())

    assert list(os_changes.preview(context, MagicMock(), node))[-1].what == line

"""What the countdown says about a VM that is off, of which only an earlier scan is known."""

from unittest.mock import MagicMock

import pytest

from homelab.model import DAY_S, Action
from homelab.model.os_changes import OsChange, OsChangeKind, OsScan
from homelab.model.settings import ImageConfig
from homelab.vm_manager.rebuild import os_changes
from unit import builders

NOBLE = "noble-server-cloudimg-amd64.img"
DEBIAN = "Debian GNU/Linux 12 (bookworm)"


def preview(monkeypatch, changes, os_name="", image=NOBLE, action=Action.REPLACE):
    scan = OsScan(scanned_at=0, changes=changes, is_cached=True)
    monkeypatch.setattr(os_changes, "latest_scan", lambda *_: scan)
    context = MagicMock()
    context.clock.now.return_value = 3 * DAY_S
    context.config.image = ImageConfig("mine.img", f"https://example.org/{image}", None, False)
    node = builders.node_plan(action, builders.stopped())
    k3s = MagicMock(last_facts=builders.k3s_cluster(builders.k3s_node(node.config.vm_name, os_name=os_name)))
    return [outcome.what for outcome in os_changes.preview(context, k3s, node)]


@pytest.mark.parametrize(
    ("changes", "line"),
    [
        ((), "Not kept: any change to the OS in the last 3d"),
        ((OsChange(OsChangeKind.PACKAGE, "jq"),), "Not kept (as of 3d ago): package jq"),
    ],
)
def test_countdown_gives_the_age_of_the_scan(monkeypatch, changes, line):
    assert preview(monkeypatch, changes)[-1] == line


@pytest.mark.parametrize(
    ("os_name", "image", "action", "lines"),
    [
        (DEBIAN, NOBLE, Action.REPLACE, [f"New OS: Ubuntu 24.04 in place of {DEBIAN}"]),
        ("Rocky Linux 9.4", NOBLE, Action.REPLACE, ["New OS: Ubuntu 24.04 in place of Rocky Linux 9.4"]),
        ("Ubuntu 22.04.5 LTS", NOBLE, Action.REPLACE, []),
        (DEBIAN, "debian-13-generic-amd64.qcow2", Action.REPLACE, []),
        (DEBIAN, "golden.img", Action.REPLACE, []),
        ("", NOBLE, Action.REPLACE, []),
        (DEBIAN, NOBLE, Action.UNDO, []),
    ],
)
def test_rebuild_says_so_if_it_is_known_to_install_another_distribution(monkeypatch, os_name, image, action, lines):
    assert [line for line in preview(monkeypatch, (), os_name, image, action) if "New OS" in line] == lines

"""The settings that every new OS gets. Its inotify limits are minimums."""

from __future__ import annotations

import pytest

from homelab.guest.new_os.defaults import OOM_GUARD_FILE, apply_defaults, drop_exceeded_limits
from support.fake_shell import FakeShell, done

MINIMUMS = "# comment\na.instances = 1024\na.watches = 524288\n"


@pytest.mark.parametrize(
    ("current", "expected"),
    [
        ("a.instances = 128\na.watches = 30000\n", MINIMUMS),
        ("a.instances = 1024\na.watches = 524288\n", MINIMUMS),
        ("a.instances = 128\na.watches = 1048576\n", "# comment\na.instances = 1024\n"),
        ("a.instances = 8192\na.watches = 1048576\n", "# comment\n"),
    ],
)
def test_higher_limit_is_never_lowered(current: str, expected: str) -> None:
    assert drop_exceeded_limits(MINIMUMS, current) == expected


@pytest.mark.parametrize(("state", "is_reloaded"), [("active", True), ("inactive", False)])
def test_multipathd_is_reloaded_only_if_it_runs(state: str, is_reloaded: bool) -> None:
    shell = FakeShell(lambda line, _: done(state if "is-active" in line else ""))

    apply_defaults(shell)

    assert ("sudo -n systemctl reload multipathd" in shell.commands) is is_reloaded


@pytest.mark.parametrize("has_oom_guard", [True, False])
def test_oom_guard_takes_effect_without_a_reboot_if_it_is_wanted(has_oom_guard: bool) -> None:
    shell = FakeShell(lambda *_: done())

    apply_defaults(shell, has_oom_guard=has_oom_guard)

    assert (f"sudo -n systemd-tmpfiles --create {OOM_GUARD_FILE}" in shell.commands) is has_oom_guard


def test_limits_that_cannot_be_applied_now_are_only_a_warning(caplog: pytest.LogCaptureFixture) -> None:
    shell = FakeShell(lambda line, _: done("", "permission denied on key\n", 1) if "sysctl -p" in line else done())

    apply_defaults(shell)

    (warning,) = caplog.messages
    assert warning.endswith("homelab-inotify.conf` failed: permission denied on key")

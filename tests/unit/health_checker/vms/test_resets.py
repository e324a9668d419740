"""A reset in Proxmox begins a boot that is not the schedule's."""

import pytest

from homelab.errors import Unreachable
from homelab.health_checker.vms.resets import add_reset
from homelab.model import TaskRow
from homelab.model.history import BootCause, SilentBoot
from support.clock import SteppingClock
from unit.builders import vm
from unit.contexts import context
from unit.proxmox_reads import NOW, ProxmoxReads

RESTARTED = SilentBoot(BootCause.RESTART, NOW - 1800, follows_crash=True, has_failed_restart=True, silent_for_s=1800)
RESET = SilentBoot(BootCause.OTHER, NOW - 60, has_failed_restart=True, silent_for_s=60, since_reset_s=60)
UNKNOWN = RESTARTED._replace(are_resets_known=False)
NO_ANSWER = Unreachable("no answer", "connection refused")


def reset(at, status="OK"):
    return TaskRow("UPID", "qmreset", "107", "root@pam", at, end_time=at, exit_status=status)


@pytest.mark.parametrize(
    ("host", "expected"),
    [
        pytest.param({}, RESTARTED, id="never-reset"),
        pytest.param({"task_rows": [reset(NOW - 60), reset(NOW - 900)]}, RESET, id="reset-twice"),
        pytest.param({"task_rows": [reset(NOW - 7260)], "ahead_s": -7200}, RESET, id="host-clock-is-behind"),
        pytest.param({"task_rows": [reset(NOW - 1900)]}, RESTARTED, id="before-the-restart"),
        pytest.param({"task_rows": [reset(NOW + 7200)]}, RESTARTED, id="dated-in-the-future"),
        pytest.param({"task_rows": [reset(NOW - 60, "VM is locked")]}, RESTARTED, id="refused"),
        pytest.param({"failing": {"tasks": NO_ANSWER}}, UNKNOWN, id="unreadable-tasks"),
        pytest.param({"task_rows": [reset(NOW)], "failing": {"host_time": NO_ANSWER}}, UNKNOWN, id="unreadable-clock"),
    ],
)
def test_only_a_reset_since_the_start_begins_another_boot(host, expected):
    run = context(ProxmoxReads(**host), clock=SteppingClock(NOW))

    assert add_reset(run, vm(), RESTARTED) == expected

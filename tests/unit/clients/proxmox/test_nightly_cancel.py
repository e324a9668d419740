"""homelab cancels only its own backup, and unlocks a VM only if no backup has it."""

from unittest.mock import Mock

import pytest

from homelab.clients.proxmox.client import Proxmox
from homelab.clients.ssh.shell import CommandResult
from homelab.clients.write_lock import NoLock
from homelab.errors import Refused
from homelab.model import TaskRow
from support.clock import SteppingClock
from unit.builders import VM_STATUS

ACTIVE, INACTIVE, DONE = CommandResult(0, "active\n", ""), CommandResult(4, "inactive\n", ""), CommandResult(0, "", "")
NOT_LOADED = CommandResult(5, "", "Unit homelab-backup-107.service not loaded.")
BACKUP = TaskRow("", "vzdump", "107", "root@pam", 0, None, "")


def proxmox(*results, lock="", tasks=()):
    link = Mock(**{"root.run.side_effect": results})
    pve = Proxmox({"pve1": link}, SteppingClock(), NoLock())
    pve.vm_status = lambda *_: VM_STATUS._replace(lock=lock)
    pve.tasks = Mock(return_value=tasks)
    return pve


def list_verbs(pve):
    return [call.args[0][1] for call in pve.root("pve1").run.mock_calls]


@pytest.mark.parametrize(
    ("results", "left", "verbs"),
    [
        pytest.param([INACTIVE], {"lock": "backup"}, ["is-active"], id="the owner's backup"),
        pytest.param([ACTIVE, DONE], {}, ["is-active", "stop"], id="a clean stop"),
        pytest.param([ACTIVE, DONE, DONE], {"lock": "backup"}, ["is-active", "stop", "unlock"], id="a stale lock"),
        pytest.param(
            [ACTIVE, DONE], {"lock": "backup", "tasks": [BACKUP]}, ["is-active", "stop"], id="the next's lock"
        ),
        pytest.param([ACTIVE, NOT_LOADED, INACTIVE], {}, ["is-active", "stop", "is-active"], id="it has just ended"),
    ],
)
def test_cancel_stops_only_the_unit_of_homelab(results, left, verbs):
    pve = proxmox(*results, **left)

    assert (pve.cancel_nightly_backup("pve1", 107), list_verbs(pve)) == (results[0] is ACTIVE, verbs)


def test_failed_stop_is_no_cancel():
    with pytest.raises(Refused):
        proxmox(ACTIVE, CommandResult(1, "", "Connection timed out"), ACTIVE).cancel_nightly_backup("pve1", 107)


def test_wait_for_a_backup_cancels_that_of_homelab_instead():
    pve = proxmox(ACTIVE, DONE)
    pve.tasks.side_effect = [[BACKUP], []]

    pve.wait_for_backup("pve1", 107)

    assert list_verbs(pve) == ["is-active", "stop"]

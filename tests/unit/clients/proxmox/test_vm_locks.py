"""Which running backup tasks a rebuild has to wait for."""

from __future__ import annotations

from unittest.mock import create_autospec

import pytest

from homelab.clients.proxmox.queries import ProxmoxQueries
from homelab.clients.proxmox.vm_locks import is_backup_running
from homelab.errors import Refused
from homelab.model import TaskRow

JOB = "INFO: starting new backup job: vzdump"


@pytest.mark.parametrize(
    ("kind", "vmid", "log", "expected"),
    [
        pytest.param("vzdump", "", f"{JOB} --all 1 --storage local", True, id="job-for-all"),
        pytest.param("vzdump", "", f"{JOB} 900 102 --storage local", True, id="job-that-lists-the-vm"),
        pytest.param("vzdump", "", f"{JOB} 900 901 --storage local", False, id="job-for-others"),
        pytest.param("vzdump", "", f"{JOB} 900 1020 --storage local", False, id="job-for-a-similar-vmid"),
        pytest.param("vzdump", "102", "", True, id="backup-of-the-vm"),
        pytest.param("vzdump", "900", "", False, id="backup-of-another-vm"),
        pytest.param("qmstart", "102", "", False, id="other-task"),
    ],
)
def test_backup_counts_unless_it_is_known_to_skip_the_vm(kind: str, vmid: str, log: str, expected: bool) -> None:
    pve = create_autospec(ProxmoxQueries, instance=True)
    pve.tasks.return_value = [TaskRow("UPID:pve3:1", kind, vmid, "root@pam", 0, None, "")]
    pve.task_log.return_value = [log]

    assert is_backup_running(pve, "pve3", 102) is expected


def test_backup_job_whose_log_may_not_be_read_counts() -> None:
    pve = create_autospec(ProxmoxQueries, instance=True)
    pve.tasks.return_value = [TaskRow("UPID:pve3:1", "vzdump", "", "root@pam", 0, None, "")]
    pve.task_log.side_effect = Refused("GET log", "Permission check failed", status=403)

    assert is_backup_running(pve, "pve3", 102)

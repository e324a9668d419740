"""A backup job is suggested only for a storage that survives the host and has room."""

import pytest

from homelab.model import GIB
from homelab.planning.advice.backup_jobs import UncoveredVm, suggest_jobs
from unit.builders import STORAGE, vm

LOCAL = STORAGE._replace(name="local", kind="dir", free_bytes=9000 * GIB)
NAS = STORAGE._replace(name="nas", kind="nfs", is_shared=True, free_bytes=400 * GIB)
PBS = NAS._replace(name="pbs", kind="pbs", free_bytes=300 * GIB)


@pytest.mark.parametrize(
    ("storages", "gib_each", "has_command", "advice"),
    [
        ([], 1, False, "a storage on another machine"),
        ([LOCAL], 1, False, "a storage on another machine"),
        ([LOCAL, NAS], 50, True, "--vmid 100,101 --storage nas "),
        ([LOCAL, NAS], 60, False, "it has 400 GiB free, and the job may need 480 GiB"),
        ([NAS, PBS], 60, True, "--storage pbs "),
    ],
)
def test_command_needs_a_shared_storage_with_room_for_all_vms(storages, gib_each, has_command, advice):
    (job,) = suggest_jobs(UncoveredVm(vm(vmid=vmid), storages, gib_each * GIB) for vmid in (100, 101))

    assert (job.command is not None, "pvesh" in job.advice) == (has_command, has_command)
    assert advice in job.advice


def test_only_vms_with_passthrough_are_named():
    (job,) = suggest_jobs(UncoveredVm(one, [NAS], GIB) for one in (vm(), vm({"hostpci0": "01:00"}, node="pve2")))

    assert "passthrough devices of k3s-vm-pve2, so" in job.advice

"""A backup job is suggested only for a storage that survives the VM's disk and has room."""

import pytest

from homelab.model import GIB
from homelab.planning.advice.backup_jobs import UncoveredVm, suggest_jobs
from unit.builders import STORAGE, vm

LOCAL = STORAGE._replace(name="local", kind="dir", free_bytes=9000 * GIB)
NAS = STORAGE._replace(name="nas", kind="nfs", is_shared=True, free_bytes=400 * GIB)
HDD = LOCAL._replace(name="hdd")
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


@pytest.mark.parametrize(("gib", "retention"), [(60, "keep-last=3,keep-weekly=2"), (70, "keep-last=3")])
def test_weekly_backups_are_kept_where_they_fit(gib, retention):
    (job,) = suggest_jobs([UncoveredVm(vm(), [NAS], gib * GIB)])

    assert job.command.endswith(f"--prune-backups {retention}")


def test_backup_server_prunes_by_itself_because_the_token_of_the_hosts_may_not():
    (job,) = suggest_jobs([UncoveredVm(vm(), [PBS], GIB)])

    assert job.command.endswith("--storage pbs --schedule 01:00 --mode snapshot --compress zstd")
    assert "add a prune job" in job.advice


@pytest.mark.parametrize(("storages", "chosen"), [([LOCAL, HDD], ["hdd", "hdd"]), ([HDD, NAS], ["nas"])])
def test_without_a_nas_each_host_is_offered_its_other_disk_with_a_caution(storages, chosen):
    jobs = suggest_jobs(UncoveredVm(vm(node=host), storages, GIB, {"hdd"}) for host in ("pve1", "pve2"))

    assert [job.command.split("--storage ")[1].split()[0] for job in jobs] == chosen
    assert all(("not the loss of the whole machine" in job.advice) is (chosen[0] == "hdd") for job in jobs)

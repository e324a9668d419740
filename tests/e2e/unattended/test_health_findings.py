"""`status`, `doctor`, runs and notifications share one list of lasting conditions."""

import json

from support.scenarios.world import NAME, vm_on

DAY_S = 86_400


def health_of(run):
    return [f"{finding['kind']}:{finding['subject']}" for finding in json.loads(run.out)["health"]]


def test_all_commands_show_the_conditions_of_all_vms_and_a_run_that_grows_the_full_disk_succeeds(
    lab, homelab, receiver
):
    lab.reset("healthy")
    lab.fault("data-disk-full", volume=vm_on(lab, "pve3")[1]["config"]["scsi20"].partition(",")[0], left=1 << 26)
    lab.fault("ghost-member", node="gone", ending="deadbeef")
    disk, member = f"disk-full:{NAME}/data", "etcd-leftover:gone-deadbeef"

    runs = [homelab(command, "pve1", "--json") for command in ("status", "doctor", "plan", "run")]

    assert [(run.exit_code, health_of(run)) for run in runs] == [(1, [disk, member])] * 2 + [(0, [disk])] * 2
    earlier = len(lab.requests)
    status = homelab("status")
    assert sum(request.path == "/cluster/backup" for request in lab.requests[earlier:]) == 1
    assert status.out.startswith(f"Not healthy: the data disk of VM {NAME}")
    assert "4 of 4 nodes Ready; etcd has a leftover member" in status.out
    assert homelab().exit_code == 3
    homelab("--cron", NOTIFY_URL=receiver.url, BACKUP_DIR="off")
    assert receiver.taken()[0].text.split("\n\n")[0].endswith(" status")
    assert "VM_DISK_SIZE_3" in status.out, "the alert leaves the cure to status"
    grown = homelab("--yes", "--json", VM_DISK_SIZE_3="60G")
    assert (grown.exit_code, health_of(grown)) == (0, []), grown.text


def test_each_full_storage_is_notified_once_and_status_shows_a_failed_delivery(lab, homelab, receiver):
    lab.reset("healthy")
    settings = {"NOTIFY_URL": f"{receiver.url}/home", "BACKUP_DIR": "off"}
    lab.fault("storage-full", node="pve2", storage="local-zfs")
    earlier = len(lab.requests)
    assert "local-zfs on pve2" in homelab("--cron", **settings).err
    assert "local-zfs on pve2" in homelab(**settings).err
    lab.fault("storage-full", node="pve3", storage="vmdata")
    receiver.status = 404

    second = homelab("--cron", **settings)

    assert ("vmdata on pve3" in second.err, "pve2" in second.err) == (True, False)
    assert [request for request in lab.requests[earlier:] if request.via == "ssh"] == []
    status = homelab("status", "--json", **settings)
    assert (status.exit_code, health_of(status)[-1]) == (0, "notifications-fail:NOTIFY_URL")
    receiver.status = 200
    assert homelab("notify", "--test", **settings).exit_code == 0
    assert "NOTIFY_URL" not in homelab("status", **settings).text
    lab.fault("ghost-member", node="gone", ending="deadbeef")
    assert "gone-deadbeef" in homelab("--cron").err, "the run that logs in for the backup also asks etcd"


def test_volume_without_a_backup_job_is_sent_once_without_a_login_until_a_job_covers_it(lab, homelab, shared_clock):
    lab.reset("healthy")
    lab.fault("pod-on", node=NAME, kind="local-path", pod="db-0")
    earlier = len(lab.requests)

    first = homelab("--cron", BACKUP_DIR="off")
    shared_clock.advance(DAY_S)
    second = homelab("--cron", BACKUP_DIR="off")

    assert (first.exit_code, "default/db-0-data" in first.err, second.text.strip()) == (0, True, "")
    assert [request for request in lab.requests[earlier:] if request.via == "ssh"] == []
    doctor = homelab("doctor", "--json", BACKUP_DIR="off")
    assert (doctor.exit_code, health_of(doctor)) == (0, ["volume-without-backup:cluster"])
    lab.shell("pve3", "pvesm add nfs nas --server nas --export /backups --content backup")
    lab.shell("pve3", "pvesh create /cluster/backup --all 1 --storage nas --schedule 01:00")
    assert health_of(homelab("status", "--json", BACKUP_DIR="off")) == []


def test_cluster_whose_nodes_stay_cordoned_is_not_healthy_and_is_sent_once(lab, homelab, shared_clock):
    lab.reset("healthy")
    lab.shell("k3s-server", f"sudo k3s kubectl cordon k3s-server k3s-vm-pve1 k3s-vm-pve2 {NAME}")
    assert "no new pod can be scheduled" not in homelab("--cron", BACKUP_DIR="off").text
    shared_clock.advance(900)

    first, second = (homelab("--cron", BACKUP_DIR="off") for _ in range(2))

    assert (first.exit_code, "no new pod can be scheduled" in first.err, second.text.strip()) == (0, True, "")
    status = homelab("status")
    assert (status.exit_code, "no new pod can be scheduled" in status.text) == (0, True)
    assert "healthy" not in status.out.replace("Not healthy", "")


def test_host_that_stays_off_after_stop_is_sent_once_after_a_day(lab, homelab, shared_clock):
    lab.reset("healthy")
    assert homelab("stop", "pve3").exit_code == 0
    lab.fault("node-down", node="pve3")

    runs = []
    for after_s in (DAY_S / 2, DAY_S / 2, 2 * DAY_S):
        shared_clock.advance(after_s)
        runs.append(homelab("--cron", BACKUP_DIR="off"))

    assert [(run.exit_code, "pve3 is still not responding" in run.err) for run in runs] == [
        (0, False),
        (0, True),
        (0, False),
    ]
    status = homelab("status", "--json")
    assert (status.exit_code, health_of(status)) == (0, [f"left-alone:{NAME}"])
    for words in (["status"], ["status", "--quiet"], ["doctor"]):
        text = homelab(*words).text
        assert (text.count("pve3 is still not responding"), text.count(f" start {NAME}")) == (1, 1), text

"""Which VMs are backed up beside the owner's jobs, where a place really is, and what a crash changes."""

import re

import pytest

from homelab.clients.proxmox.backups import list_all_backups
from homelab.health_checker.findings.vm_backups import find_unprotected_vms
from homelab.model import GIB, BridgeState, Verdict
from homelab.state.records import volume_backups as records
from homelab.volume_backups import planner
from homelab.volume_backups.data_reader import WORKLOADS
from homelab.volume_backups.places import Survival
from unit.backup_home import (
    DATA_DISK,
    DISKS,
    FIRST,
    FORBIDDEN,
    HDD,
    JOB,
    LOCAL,
    NAS,
    NIGHT,
    PBS,
    SECOND,
    BackupHome,
    pod,
    volume,
)
from unit.builders import k3s_node, vm

ONE, TWO = ("pve1",), ("pve1", "pve2")
GPU = {"hostpci0": "01:00"}
FSTAB_SHARE = HDD._replace(total_bytes=2000 * GIB, free_bytes=1800 * GIB)


def place_of(command):
    """Return the host and the storage's folder of a started backup, such as `pve2:vz`, or ""."""
    host = re.search(r"HostKeyAlias=(\w+)", command)
    return command and f"{host[1] if host else 'pve1'}:{re.search(r'/([a-z]+)/dump/', command)[1]}"


class OnlyServerHome(BackupHome):
    """The VM has no data, and the cluster has no other node than those of the test."""

    def __init__(self, *arguments, **options):
        super().__init__(*arguments, **options)
        self.volumes = []

    def open(self, **options):
        context = super().open(**options)
        plan = context.result.plan
        context.result.plan = plan._replace(k3s=plan.k3s._replace(nodes=tuple(self.members)))
        return context


def set_server(home, server):
    next(row for row in home.pve.storage_settings.return_value if row["storage"] == "nas")["server"] = server


def judge(home, storage, host="pve1"):
    return home.survey().data.judge_survival(home.vm, storage._replace(host=host))


# --- which VMs --------------------------------------------------------------------------------------------------------


def test_host_path_of_a_cron_job_is_backed_up(tmp_path):
    home = BackupHome(tmp_path)
    template = pod({"hostPath": {"path": "/srv/dumps"}})
    home.volumes = []
    home.workloads[WORKLOADS["CronJob"]] = [template | {"spec": {"jobTemplate": {"spec": {"template": template}}}}]

    assert home.take_turn()


@pytest.mark.parametrize(("is_on", "is_backed_up"), [(None, False), (True, True)])
def test_vm_whose_data_is_on_a_share_is_backed_up_only_on_request(tmp_path, is_on, is_backed_up):
    home = BackupHome(tmp_path, values={"agent": "1"}, has_volume_backups=is_on)
    home.volumes, home.fstab = [volume(source={"local": {"path": "/mnt/nas/db"}})], "nas:/ /mnt/nas nfs defaults"

    assert bool(home.take_turn()) is is_backed_up


@pytest.mark.parametrize(
    ("added", "hosts", "place"),
    [([], ONE, ""), ([HDD], ONE, "pve1:hdd"), ([NAS], ONE, "pve1:nas"), ([], TWO, "pve2:vz")],
)
def test_only_server_without_data_is_backed_up_to_another_drive_or_machine(tmp_path, added, hosts, place):
    home = OnlyServerHome(tmp_path, *added, hosts=hosts)

    assert place_of(home.take_turn()) == place
    assert records.find_last_problem(home.open().journal, FIRST) is None


def test_one_of_several_servers_is_not_backed_up_without_data(tmp_path):
    home = OnlyServerHome(tmp_path, NAS)
    home.members.append(k3s_node(SECOND, system_uuid="another", is_server=True))

    assert home.take_turn() == ""


@pytest.mark.parametrize(
    ("volumes", "day", "is_reported"), [([], 101, False), ([], 103, True), ([volume()], 103, False)]
)
def test_failing_backups_of_an_only_server_are_reported_after_two_days(tmp_path, volumes, day, is_reported):
    home = OnlyServerHome(tmp_path, NAS)
    home.volumes = volumes
    home.take_turn()
    home.follow()
    home.go_to(day)

    assert ["has failed" in one.problem.why for one in find_unprotected_vms(home.survey())] == [True] * is_reported


# --- beside the owner's job -------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("added", "hosts", "saved", "place"),
    [
        pytest.param([NAS], TWO, (99.2, "nas"), "", id="as safe"),
        pytest.param([PBS], TWO, (99.2, "pbs"), "", id="on a backup server"),
        pytest.param([NAS], TWO, (98.8, "nas"), "pve1:nas", id="older than 30 hours"),
        pytest.param([], TWO, (99.2, "local"), "pve2:vz", id="on the VM's host"),
        pytest.param([HDD], ONE, (99.2, "local"), "pve1:hdd", id="on the VM's drive"),
        pytest.param([HDD], ONE, (99.2, "hdd"), "", id="there is no safer place"),
    ],
)
def test_job_replaces_our_backup_only_as_far_as_it_is_as_good(tmp_path, added, hosts, saved, place):
    home = BackupHome(tmp_path, *added, hosts=hosts)
    home.jobs = [JOB]
    home.save(*saved, is_ours=False)

    assert place_of(home.take_turn()) == place


@pytest.mark.parametrize("lack", ["it is ours", "it has no job", "it lacks the data disk"])
def test_other_recent_archive_replaces_nothing(tmp_path, lack):
    home = BackupHome(tmp_path, NAS)
    home.jobs = [] if lack == "it has no job" else [JOB]
    archive = home.save(99.2, "nas", is_ours=lack == "it is ours")
    if lack == "it lacks the data disk":
        home.saved_configs[archive] = vm({"scsi20": f"{DATA_DISK},backup=0"}).config

    assert place_of(home.take_turn()) == "pve1:nas"


def test_backup_of_another_machine_holds_up_ours_even_before_it_has_locked_its_vm(tmp_path):
    home = BackupHome(tmp_path, hosts=TWO)
    home.add_second_vm()
    home.pve.has_nightly_backup.side_effect = lambda _host, vmid: vmid == 108

    assert (home.take_turn(), home.commands) == ("", [])


# --- a PCI device -----------------------------------------------------------------------------------------------------


def crash_in_backup(home):
    assert home.take_turn()
    home.go_to(NIGHT + 0.01)
    home.change_vm(Verdict.JOINING, is_hung=True)
    home.follow()
    home.change_vm()


@pytest.mark.parametrize(("is_on", "is_backed_up"), [(None, False), (True, True)])
def test_crash_of_a_vm_with_a_pci_device_stops_its_backups_on_any_machine_until_the_owner_wants_them(
    tmp_path, is_on, is_backed_up
):
    home = BackupHome(tmp_path, values=GPU)
    crash_in_backup(home)
    notes = home.pve.set_vm.call_args.args[2]["description"]

    (tmp_path / "moved").mkdir()
    moved = BackupHome(
        tmp_path / "moved", values=GPU | {"description": notes}, day=NIGHT + 30, has_volume_backups=is_on
    )

    assert bool(moved.take_turn()) is is_backed_up
    assert not records.is_paused(home.open().journal, FIRST)


def test_crash_that_cannot_be_noted_still_pauses_the_backups(tmp_path):
    home = BackupHome(tmp_path, values=GPU)
    home.pve.set_vm.side_effect = FORBIDDEN

    crash_in_backup(home)

    assert records.is_paused(home.open().journal, FIRST)


# --- where a place is -------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("server", "survival"),
    [
        *(
            (server, Survival.UNKNOWN)
            for server in ("192.0.2.1", "10.0.0.1", "PVE1.home.arpa", "localhost", "127.0.0.1")
        ),
        *((server, Survival.HOST) for server in ("192.0.2.2", "192.0.2.11", "nas", "pve10")),
    ],
)
def test_share_does_not_survive_the_host_that_serves_it(tmp_path, server, survival):
    home = BackupHome(tmp_path, NAS, hosts=TWO)
    home.pve.bridges.return_value = [BridgeState("vmbr1", is_active=True, cidr="10.0.0.1/24")]
    set_server(home, server)

    assert judge(home, NAS) is survival


def test_share_whose_server_cannot_be_read_promises_nothing(tmp_path):
    home = BackupHome(tmp_path, NAS)
    home.pve.storage_settings.side_effect = FORBIDDEN

    assert judge(home, NAS) is Survival.UNKNOWN


@pytest.mark.parametrize(
    ("has_disk", "is_shared", "survival"),
    [
        pytest.param(ONE, False, Survival.DRIVE, id="the other host mounts ours"),
        pytest.param(ONE, True, Survival.DRIVE, id="the same, with the flag"),
        pytest.param(TWO, False, Survival.HOST, id="each has its own"),
        pytest.param(("pve2",), True, Survival.HOST, id="we mount the other's"),
    ],
)
def test_folder_is_where_its_disk_is_whatever_its_flag_says(tmp_path, has_disk, is_shared, survival):
    folder = HDD._replace(is_shared=is_shared)
    home = BackupHome(tmp_path, folder, hosts=TWO)
    without_hdd = DISKS | {"list": DISKS["list"][:1]}
    home.pve.disks.side_effect = lambda host, listing, *_: (DISKS if host in has_disk else without_hdd).get(listing, {})

    assert judge(home, folder, "pve2") is survival


@pytest.mark.parametrize(("added", "place"), [(HDD, "pve1:hdd"), (FSTAB_SHARE, "pve1:vz")])
def test_secrets_go_only_to_a_known_drive_if_the_owner_wants_encryption(tmp_path, added, place):
    home = BackupHome(tmp_path, added)
    home.change_backup_settings(recipients=("age1",))

    assert place_of(home.take_turn()) == place


@pytest.mark.parametrize(("name", "count"), [("hdd", 2), ("local", 4)])
def test_folder_that_several_hosts_show_is_listed_once(tmp_path, name, count):
    home = BackupHome(tmp_path, FSTAB_SHARE, hosts=TWO)
    for host in TWO:
        home.save(98, name, host, is_ours=False)
        home.save(99, name, host)

    listing = list_all_backups(home.pve, TWO)

    assert len(listing.rows) == count
    assert [one.is_shared for one in listing.storages if one.name == name] == [name == "hdd"] * 2


def test_archive_that_two_storages_show_counts_once_and_keeps_its_protection(tmp_path):
    home = BackupHome(tmp_path, NAS, HDD)
    for day in (98, 99):
        home.save(day, "nas")
        home.save(day, "hdd", is_protected=day == 98)

    assert [row.is_protected for row in home.survey().data.archives.list_own(home.vm)] == [False, True]


def test_lack_of_room_names_the_disk_that_is_not_mounted(tmp_path):
    home = BackupHome(tmp_path, LOCAL._replace(name="hdd"))
    home.pve.allocated_bytes.return_value = 900 * GIB

    home.take_turn()

    assert "the storage hdd is mounted" in records.find_last_problem(home.open().journal, FIRST).cure


# --- what `schedule` says ---------------------------------------------------------------------------------------------


def test_schedule_names_each_vm_that_it_will_not_back_up(tmp_path):
    home = BackupHome(tmp_path, NAS, hosts=TWO, has_volume_backups=False)
    home.add_second_vm()
    home.jobs = [JOB | {"vmid": "108"}]
    survey = home.survey()

    text = planner.preview(survey.context, home.k3s, survey.data.facts)

    assert text.startswith(f"homelab will not back up {FIRST}: VOLUME_BACKUPS_1=off turns the nightly backups off. ")
    assert "Each other VM with volumes is backed up nightly to nas." in text
    assert text.endswith("while your own job has a backup of it that is recent and as safe.")

"""Which archive is a VM's last backup. What cannot be read never means that it has none."""

from unittest.mock import Mock

import pytest

from homelab.clients.proxmox.backups import (
    can_see_all_backups,
    find_backup_jobs,
    find_last_at_risk,
    find_last_backup,
    list_all_backups,
)
from homelab.clients.proxmox.nightly_unit import parse_archive_name
from homelab.clients.proxmox.parsers import parse_backup_jobs, parse_volumes
from homelab.clients.proxmox.queries import ProxmoxQueries
from homelab.errors import Interrupted, Refused
from homelab.model import DAY_S, VolumeRow
from homelab.model.history import DataDisk
from unit.builders import STORAGE, vm

NAS, USB = STORAGES = [STORAGE._replace(name=name, content=frozenset({"backup"})) for name in ("nas", "usb")]
OWN = {}
STRANGER = {"name": "home-assistant", "smbios1": "uuid=00000000-0000-4000-8000-000000000001"}
UNREADABLE = None


def proxmox(*listings):
    pve = Mock(spec=ProxmoxQueries, links={"pve1": None})
    pve.storages.return_value = STORAGES
    pve.storage_content.side_effect = listings
    pve.backup_config.return_value = vm().config
    return pve


def with_archives(*configs):
    """Return a Proxmox whose archives have these configs. They are named 0, 1 and so on, and 0 is the newest."""
    rows = [VolumeRow(f"nas:{age}", "backup", 1, 107, changed_at=1000 - age) for age in range(len(configs))]
    saved = {
        row.volume: None if values is None else vm(values).config for row, values in zip(rows, configs, strict=True)
    }
    pve = proxmox(rows[::-1], [])
    pve.backup_config.side_effect = lambda _node, volume: saved[volume]
    pve.explain_unreadable_backup.return_value = "no key"
    return pve


@pytest.mark.parametrize(
    ("archives", "volume", "doubt", "requests"),
    [
        pytest.param([OWN] * 500, "nas:0", "", 1, id="own"),
        pytest.param([STRANGER, OWN], "nas:1", "", 2, id="newer one of another guest"),
        pytest.param([{"name": "old-name"}], "nas:0", "", 1, id="renamed since"),
        pytest.param([STRANGER | {"name": "K3S-vm-pve1"}], "nas:0", "", 1, id="same name"),
        pytest.param([{"tags": "homelab-unfinished"}, OWN], "nas:1", "", 2, id="empty VM stood in"),
        pytest.param([{"tags": "homelab-unfinished;homelab-agent"}], "nas:0", "", 1, id="saved during a rebuild"),
        pytest.param([STRANGER] * 10, "", "", 10, id="all are of another guest"),
        pytest.param([STRANGER] * 500, "", "older ones were not read", 10, id="too many to ask"),
        pytest.param([UNREADABLE, OWN], "nas:1", "the archive nas:0 cannot be read (no key)", 2, id="damaged archive"),
        pytest.param([UNREADABLE] * 500, "", "the archive nas:0 cannot be read (no key)", 2, id="none can be read"),
    ],
)
def test_archives_are_asked_whose_they_are(archives, volume, doubt, requests):
    pve = with_archives(*archives)

    last = find_last_backup(pve, vm())

    assert (last.volume, pve.backup_config.call_count) == (volume, requests)
    assert last.uncertainty.endswith(doubt)
    assert bool(last.uncertainty) == bool(last.unidentified) == bool(doubt)


def test_two_vms_without_a_uuid_are_not_the_same():
    assert find_last_backup(with_archives(STRANGER | {"smbios1": ""}), vm({"smbios1": ""})).volume == ""


@pytest.mark.parametrize(
    ("data_since", "saved", "is_own"),
    [
        pytest.param(500, {"vmgenid": "other"}, True, id="older data disk"),
        pytest.param(2000, OWN, False, id="new data disk"),
        pytest.param(None, {"vmgenid": "same"}, True, id="one disk and the same generation"),
        pytest.param(None, {"vmgenid": "other"}, False, id="empty VM with the old UUID"),
        pytest.param(None, UNREADABLE, False, id="unreadable"),
    ],
)
def test_backup_from_before_the_vm_counts_if_it_was_created_around_its_old_disks(data_since, saved, is_own):
    data_disk = data_since and DataDisk("local-zfs:vm-107-disk-1", data_since)

    last = find_last_backup(with_archives(saved), vm({"meta": "ctime=2000", "vmgenid": "same"}), data_disk)

    assert (bool(last.volume), bool(last.inherited)) == (is_own, not is_own)


@pytest.mark.parametrize("name", ["vzdump-lxc-107-2027_01_02-18_53_42.tar.zst", "ct/107/2027-01-02T18:53:42Z"])
@pytest.mark.parametrize("saved_at", [1000, 3000], ids=["earlier", "later"])
def test_backup_of_a_container_is_ignored(name, saved_at):
    pve = proxmox([VolumeRow(f"nas:backup/{name}", "backup", 1, 107, changed_at=saved_at)], [])

    last = find_last_backup(pve, vm({"meta": "ctime=2000"}))

    assert (last.volume, last.uncertainty, last.inherited) == ("", "", ())
    pve.backup_config.assert_not_called()


@pytest.mark.parametrize(
    ("settings", "doubt"),
    [
        pytest.param([[{"storage": "nas", "disable": 1}]], "the storage nas is disabled", id="disabled"),
        pytest.param([[{"storage": "nas", "nodes": "pve2,pve1"}]], "the storage nas is disabled", id="restricted"),
        pytest.param([[{"storage": "nas", "nodes": "pve2,pve10"}]], "", id="of other nodes"),
        pytest.param(Refused("GET /storage", "timeout", status=500), "the storage nas is disabled", id="unknown"),
    ],
)
def test_disabled_storage_is_named_unless_it_belongs_to_another_node(settings, doubt):
    pve = proxmox([])
    pve.storages.return_value = [NAS._replace(is_enabled=False, is_active=False), USB]
    pve.storage_settings.side_effect = settings

    assert find_last_backup(pve, vm()).uncertainty == doubt


@pytest.mark.parametrize(
    ("response", "values"),
    [
        (
            "#my notes\ncipassword: $5$hash\nname: a\n#qmdump#map:scsi0:drive-scsi0:tank:raw:\n",
            {"name": "a", "description": "my notes"},
        ),
        ("", None),
        ({}, None),
        (Refused("GET extractconfig", "Permission check failed", status=403), None),
    ],
    ids=["config", "empty", "no text", "forbidden"],
)
def test_archive_is_asked_once_and_shows_no_password(response, values):
    link = Mock(node="pve1", **{"call.side_effect": [response]})
    pve = ProxmoxQueries({"pve1": link}, Mock(now=lambda: 0))

    configs = [pve.backup_config("pve1", "nas:backup/a") for _ in range(2)]

    assert [config and config.values for config in configs] == [values, values]


@pytest.mark.parametrize(
    ("status", "why", "reason"),
    [
        (403, "Permission check failed", "if the API token lacks VM.Backup, use --via ssh"),
        (500, "Error: missing key", "Error: missing key"),
    ],
)
def test_token_is_blamed_for_an_unreadable_archive_only_if_it_was_refused(status, why, reason):
    link = Mock(node="pve1", **{"call.side_effect": [Refused("GET extractconfig", why, status=status)]})
    pve = ProxmoxQueries({"pve1": link}, Mock(now=lambda: 0))

    assert pve.backup_config("pve1", "pbs:backup/a") is None
    assert pve.explain_unreadable_backup("pve1", "pbs:backup/a") == reason


def test_unreadable_storage_is_named_beside_the_backup_on_another():
    backup = VolumeRow("usb:backup/vzdump-qemu-107.vma", "backup", 1, 107, changed_at=1_700_000_000)

    last = find_last_backup(proxmox(Refused("GET content", "timeout", status=500), [backup]), vm())

    assert (last.volume, last.uncertainty) == (backup.volume, "the storage nas cannot be read")


def test_ctrl_c_is_not_taken_for_an_unreadable_storage_or_job():
    with pytest.raises(Interrupted):
        find_last_backup(proxmox(Interrupted("interrupted")), vm())
    with pytest.raises(Interrupted):
        find_backup_jobs(Mock(**{"backup_jobs.side_effect": Interrupted("interrupted")}), [vm()])


NIGHTLY = f"local:backup/vzdump-qemu-107-2027_01_05-01_00_00-homelab-{vm().config.uuid[:8]}.vma.zst"
NIGHTLY_AT = 1_799_110_800


def three_hosts(contents):
    """Return a Proxmox whose hosts have `local` and share `nas`. `contents` has the rows by host and storage."""

    def list_content(host, storage, **_):
        rows = contents.get((host, storage), contents.get(storage, []))
        if isinstance(rows, Exception):
            raise rows
        return rows

    pve = proxmox()
    pve.storages.return_value = [NAS._replace(is_shared=True), USB._replace(name="local")]
    pve.storage_content.side_effect = list_content
    return pve


def test_search_of_all_hosts_lists_each_storage_once_and_the_newest_backup_first():
    by_hand = VolumeRow("nas:backup/vzdump-qemu-107.vma", "backup", 1, 107, changed_at=NIGHTLY_AT + 1)
    nightly = VolumeRow(NIGHTLY, "backup", 1, 107, changed_at=NIGHTLY_AT)
    pve = three_hosts({"nas": [by_hand], ("pve3", "local"): [nightly]})

    listing = list_all_backups(pve, ["pve1", "pve2", "pve3"])

    assert pve.storage_content.call_count == 4
    assert [(row.volume, row.changed_at) for row in listing.rows] == [
        (by_hand.volume, NIGHTLY_AT + 1),
        (NIGHTLY, NIGHTLY_AT),
    ]
    assert [row.host for row in listing.find_history(vm())] == ["pve3"]
    assert listing.find_history(vm({"smbios1": "uuid=0123abcd-0000-4000-8000-000000000001"})) == []
    assert find_last_backup(pve, vm(node="pve2"), listing=listing).host == "pve2"


@pytest.mark.parametrize(
    ("volume", "file_days", "today", "days", "is_misdated"),
    [
        pytest.param(NIGHTLY, 9, 9, 0, False, id="a copy keeps the time in its name"),
        pytest.param(NIGHTLY, -3000, 9, 0, False, id="the NAS has a wrong clock"),
        pytest.param(NIGHTLY, 0, -6, 0, False, id="this machine is a few days behind"),
        pytest.param(NIGHTLY, -30, -20, -30, False, id="the schedule's clock was ahead"),
        pytest.param(NIGHTLY, 0, -20, 0, True, id="the storage's clock was ahead too"),
        pytest.param("nas:backup/vzdump-qemu-107.vma", 0, -20, 0, True, id="the owner's backup is from the future"),
    ],
)
def test_backup_gets_the_best_time_that_is_known_of_it(volume, file_days, today, days, is_misdated):
    row = {"volid": volume, "content": "backup", "size": 1, "vmid": 107, "ctime": NIGHTLY_AT + file_days * DAY_S}
    link = Mock(node="pve1", **{"call.return_value": [row]})
    pve = ProxmoxQueries({"pve1": link}, Mock(now=lambda: NIGHTLY_AT + today * DAY_S))

    (listed,) = pve.storage_content("pve1", volume.partition(":")[0], content="backup")

    assert (listed.changed_at, listed.is_misdated) == (NIGHTLY_AT + days * DAY_S, is_misdated)


@pytest.mark.parametrize(("others", "order"), [([5, 7], ["7", "5", "future"]), ([], ["future"])])
def test_backup_from_the_future_counts_as_the_oldest_of_its_vm_but_is_never_hidden(others, order):
    future = VolumeRow("future", "backup", 1, 107, changed_at=10**10, is_misdated=True)
    rows = [VolumeRow(str(at), "backup", 1, 107, changed_at=at) for at in others]

    listing = list_all_backups(three_hosts({("pve1", "local"): rows, ("pve2", "local"): [future]}), ["pve1", "pve2"])

    assert [row.volume for row in listing.of_vms] == order


def test_archive_on_another_host_is_read_there_and_an_unreadable_storage_is_named_with_its_host():
    nightly = VolumeRow(NIGHTLY, "backup", 1, 107, changed_at=1)
    pve = three_hosts({("pve3", "local"): [nightly], ("pve2", "local"): Refused("GET content", "timeout", status=500)})

    last = find_last_backup(pve, vm(), listing=list_all_backups(pve, ["pve1", "pve2", "pve3"]))

    assert (last.volume, last.host, last.uncertainty) == (NIGHTLY, "pve3", "the storage local on pve2 cannot be read")
    assert {storage.host for storage in last.storages} == {"pve1"}
    pve.backup_config.assert_called_once_with("pve3", NIGHTLY)


@pytest.mark.parametrize(
    "volume",
    [
        "local:backup/vzdump-qemu-107-2027_01_05-01_00_00.vma.zst",
        NIGHTLY.replace(".vma", "-keep.vma"),
        NIGHTLY.replace("2027_01", "2027_13"),
        f"{NIGHTLY}.part",
    ],
    ids=["of a job", "renamed by the owner", "no date", "unfinished"],
)
def test_other_archives_are_not_taken_for_those_of_homelab(volume):
    assert parse_archive_name(volume) is None


def test_no_job_puts_a_nightly_archive_at_risk():
    rows = [VolumeRow(volume, "backup", 1, 107) for volume in (NIGHTLY, "local:backup/vzdump-qemu-107.vma")]

    assert find_last_at_risk(rows, ["local"]) == rows[1]


def test_backup_that_has_failed_its_verification_is_not_listed():
    rows = [{"volid": f"pbs:{state}", "verification": {"state": state}} for state in ("ok", "failed")]

    assert [row.volume for row in parse_volumes([*rows, {"volid": "pbs:new"}], "pbs")] == ["pbs:ok", "pbs:new"]


@pytest.mark.parametrize(
    ("option", "has_fleecing"),
    [({"enabled": 1, "storage": "a"}, True), ("1,storage=a", True), ({"enabled": "0"}, False), (None, False)],
)
def test_fleecing_of_a_job_is_read_in_both_forms(option, has_fleecing):
    assert parse_backup_jobs([{"fleecing": option}])[0].has_fleecing is has_fleecing


def test_backups_on_a_host_without_a_block_are_as_visible_as_on_the_host_that_reads_them():
    pve = ProxmoxQueries({"pve1": Mock(uses_ssh=True)}, Mock())

    assert can_see_all_backups(pve, "pve2", 107)


def test_vm_is_not_known_to_lack_a_backup_if_the_tokens_privileges_cannot_be_read():
    pve = proxmox([], [])
    pve.uses_ssh.return_value = False
    pve.granted.side_effect = Refused("GET permissions", "timeout", status=500)

    assert "timeout" in find_last_backup(pve, vm()).uncertainty

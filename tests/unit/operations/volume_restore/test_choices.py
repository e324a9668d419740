"""Which volume, backup, drive, storage and directory a restore chooses."""

from pathlib import Path
from types import SimpleNamespace

import pytest

from homelab.clients.proxmox.parsers import AgentFileSystem
from homelab.errors import Failed, Problem
from homelab.k3s_manager.backup import archive, retention
from homelab.k3s_manager.backup.manifest import POD_HOST_PATH, VolumeRecord
from homelab.model import GIB, MIB, K3sFacts, VolumeRow
from homelab.operations.volume_restore import archives, entries, image, one_path, volumes
from homelab.operations.volume_restore.scratch_sites import Site, rank_sites
from homelab.operations.volume_restore.volumes import Volume
from homelab.volume_backups.archive_reader import ArchiveReader
from unit.backup_home import DATA_DISK, FIRST, LOCAL, LOCAL_LVM, NAS, SECOND, BackupHome, volume
from unit.builders import OTHER_UUID, k3s_cluster, vm

STORAGE = "/var/lib/rancher/k3s/storage"
PHOTOS = Volume("apps/photos", FIRST, f"{STORAGE}/pvc-2_apps_photos", exists=True, created_at=100)
OS_DISK = "local-lvm:vm-107-disk-0,size=50G"
MEDIA_DISK = "local-lvm:vm-107-disk-2,size=500G"
OLD_DISK = "local-lvm:vm-107-disk-3,size=100G"
MARK = ".restored-1970-01-01T000000Z"
MOUNTS = (AgentFileSystem("/", 1, 2, 0), AgentFileSystem("/mnt/media", 1, 2, 1))


@pytest.mark.parametrize(
    ("name", "has_backup", "expected"),
    [
        ("apps/photos", False, PHOTOS),
        ("K3s-VM:/srv//notes/", False, Volume("", "k3s-vm", "/srv/notes")),
        ("apps/gone", True, Volume("apps/gone", "", "")),
        ("apps/photo", False, "Did you mean apps/photos?"),
        ("x/y", False, "choose a backup with --from"),
        ("apps/big", False, "Use Longhorn's own backups"),
        ("apps/share", False, "Use the backups of that storage"),
    ],
)
def test_volume_is_selected_by_its_name_or_refused_with_advice(name, has_backup, expected):
    known = [PHOTOS, Volume("apps/big", "", "", driver=volumes.LONGHORN), Volume("apps/share", "", "", driver="nfs")]
    if isinstance(expected, Volume):
        assert volumes.select_volume(known, name, has_backup=has_backup, is_k3s_known=True) == expected
        return

    with pytest.raises(Failed) as refused:
        volumes.select_volume(known, name, has_backup=has_backup, is_k3s_known=True)
    assert expected in refused.value.cure


def test_claim_is_not_called_gone_while_k3s_does_not_answer():
    with pytest.raises(Failed, match="k3s does not answer"):
        volumes.select_volume([PHOTOS], "apps/other", has_backup=False, is_k3s_known=False)


@pytest.mark.parametrize(
    ("exists", "node", "saved_at", "expected"),
    [(True, FIRST, 200, True), (True, SECOND, 200, False), (True, SECOND, 50, True), (False, SECOND, 200, True)],
)
def test_earlier_node_counts_only_for_backups_from_before_the_claim(exists, node, saved_at, expected):
    moved = PHOTOS._replace(exists=exists, earlier_nodes=frozenset({SECOND}))

    assert (moved.may_be_in(node, saved_at), moved.may_be_in("other", saved_at)) == (expected, False)


@pytest.mark.parametrize("is_known", [True, False])
def test_cluster_backups_add_deleted_claims_and_earlier_nodes(tmp_path, monkeypatch, is_known):
    def read_manifest(path):
        if path == "encrypted":
            raise archive.BadBackup(path)
        records = [("apps/db", "local"), ("apps/gone", "local"), ("apps/pod", POD_HOST_PATH), ("", "local")]
        return SimpleNamespace(volumes=[VolumeRecord("", *record, path, "/old", "") for record in records])

    files = [SimpleNamespace(path=path) for path in ("k3s-vm-pve3", "encrypted", SECOND)]
    monkeypatch.setattr(retention, "search_directories", lambda _: (files, []))
    monkeypatch.setattr(archive, "read_manifest", read_manifest)
    home = BackupHome(tmp_path)
    home.volumes.append(volume("released", phase="Released"))

    found = volumes.read_volumes(
        home.open(), home.k3s, k3s_cluster(*home.members) if is_known else K3sFacts(True, problem=Problem("down"))
    )

    assert {claim: (one.exists, one.node) for claim, one in found.items()} == {
        "apps/db": (True, FIRST) if is_known else (False, SECOND),
        "apps/gone": (False, SECOND),
    }
    assert found["apps/db"].nodes >= {SECOND, "k3s-vm-pve3"}
    assert found["apps/db"].own_paths == ({f"{STORAGE}/db"} if is_known else set())  # two claims have had /old


def test_backups_of_an_earlier_vm_count_and_those_of_other_guests_do_not(tmp_path):
    home = BackupHome(tmp_path)
    renamed, earlier, foreign, unreadable = (home.save(day, is_ours=False) for day in (9, 8, 7, 6))
    stranger = vm({"name": "nas", "smbios1": f"uuid={OTHER_UUID}"}).config
    home.saved_configs = {
        renamed: vm({"name": "old-name"}).config,
        earlier: vm({"name": FIRST.upper(), "smbios1": f"uuid={OTHER_UUID}"}).config,
        foreign: stranger,
        unreadable: None,
        "local:backup/new": stranger,
    }
    others = [VolumeRow(f"local:backup/{name}", "backup", 1, 200, 0, at) for name, at in (("new", 2), ("old", 1))]
    home.contents["pve1", "local"] += others
    context = home.open()

    found = archives.list_backups(ArchiveReader(context), [FIRST], {FIRST: home.vm})

    assert [backup.row.volume for backup in found] == [renamed, earlier]
    assert f"{unreadable} cannot be read" in context.report.warn.call_args.args[0].why
    assert "local:backup/old" not in [call.args[1] for call in home.pve.backup_config.call_args_list]
    for name, why in ((unreadable, "cannot be read"), ("local:backup/typo", "no host lists it")):
        with pytest.raises(Failed, match=why):
            archives.find_named_backup(ArchiveReader(context), name, {})


@pytest.mark.parametrize(
    ("saved", "path", "expected"),
    [
        ({}, PHOTOS.path, [("scsi20", PHOTOS.path)]),
        ({}, "", [("scsi20", "")]),
        ({}, "/srv/notes", [("scsi20", "/srv/notes"), ("scsi0", "/srv/notes")]),
        ({"scsi20": None}, PHOTOS.path, [("scsi0", PHOTOS.path)]),
        ({"scsi20": f"{DATA_DISK},backup=0"}, "/srv/notes", []),
        ({}, "/mnt/media/films", [("scsi1", "/films")]),
        ({}, "/mnt/media", [("scsi1", "/")]),
        ({"scsi1": f"{MEDIA_DISK},backup=0"}, "/mnt/media/films", []),
        ({"scsi1": None}, "/mnt/media/films", [("scsi20", "/mnt/media/films"), ("scsi0", "/mnt/media/films")]),
        ({"scsi2": OLD_DISK}, PHOTOS.path, [("scsi20", PHOTOS.path), ("scsi2", PHOTOS.path)]),
        ({"scsi2": OLD_DISK}, "/mnt/media/films", [("scsi1", "/films"), ("scsi2", "/mnt/media/films")]),
        ({"scsi2": f"{OLD_DISK},backup=0"}, PHOTOS.path, [("scsi20", PHOTOS.path)]),
    ],
)
def test_path_is_looked_for_on_its_own_drive(saved, path, expected):
    disks = {"scsihw": "virtio-scsi-single", "scsi0": OS_DISK, "scsi1": MEDIA_DISK, "scsi20": DATA_DISK}
    config = vm({key: value for key, value in (disks | saved).items() if value}).config

    locations = archives.list_locations(config, path, vm(disks), MOUNTS)

    assert [(drive.key, inner) for drive, inner, _ in locations] == expected


@pytest.mark.parametrize(
    ("storage", "backup_gib", "expected"),
    [
        pytest.param("local", 10, ["local", "local-lvm"], id="a share does not get what it lacks"),
        pytest.param("nas", 10, ["local", "nas", "local-lvm"], id="a file before a volume"),
        pytest.param("nas", 100, ["nas", "local-lvm", "local"], id="a small one last"),
    ],
)
def test_scratch_image_goes_where_it_is_safest_and_likely_to_fit(storage, backup_gib, expected):
    full = Site(LOCAL._replace(name="full", free_bytes=10 * GIB), 10 * GIB, "/full")
    sites = [Site(LOCAL_LVM, 40 * GIB), Site(NAS, 200 * GIB, "/nas"), Site(LOCAL, 10 * GIB, "/local"), full]
    backup = VolumeRow(f"{storage}:backup/a", "backup", backup_gib * GIB, 107)

    assert [site.storage.name for site in rank_sites(sites, backup, 200 * GIB)] == expected


@pytest.mark.parametrize(
    ("names", "claim", "expected"),
    [
        (["pvc-1_apps_photos", "pvc-2_apps_photos"], "apps/photos", "pvc-2_apps_photos"),
        (
            ["pvc-1_apps_photos", "pvc-3_apps_my-photos", "pvc-2_apps_photos.before-1"],
            "apps/photos",
            "pvc-1_apps_photos",
        ),
        (["pvc-1_apps_photos", "pvc-3_apps_photos"], "apps/photos", None),
        (["photos", "pvc-1_my-apps_photos"], "apps/photos", None),
        (["pvc-1_apps_photos"], "", None),
    ],
)
def test_directory_is_the_present_one_or_the_only_one_of_its_claim(names, claim, expected):
    selected = image.select_directory([f"{STORAGE}/{name}" for name in names], PHOTOS.path, claim)

    assert selected == (f"{STORAGE}/{expected}" if expected else "")


@pytest.mark.parametrize(
    ("own", "expected"), [(["/a/pvc-1"], "/a/pvc-1"), (["/a/pvc-1", "/a/pvc-3"], ""), (["/a/gone"], "")]
)
def test_directory_with_a_pattern_is_found_if_the_claim_has_had_it(own, expected):
    assert image.select_directory(["/a/pvc-1", "/a/pvc-3"], "/a/pvc-2", "apps/photos", own) == expected


@pytest.mark.parametrize(
    ("name", "is_folder", "expected"),
    [
        ("one.jpg", False, f"one{MARK}.jpg"),
        (".env", False, f".env{MARK}"),
        ("2026.05", True, f"2026.05{MARK}"),
        (f"{'é' * 125}.jpg", False, f"{'é' * 107}{MARK}.jpg"),
    ],
    ids=["file", "hidden", "folder", "long"],
)
def test_neighbour_keeps_a_files_ending_and_fits_into_a_name(name, is_folder, expected):
    assert one_path.name_neighbour(name, 0, is_folder=is_folder) == expected


@pytest.mark.parametrize(
    ("wanted", "expected"),
    [
        ("beach.jpg", ["a/BEACH.jpg", "a/Beach.JPG"]),
        ("Caf\u00e9.txt", ["a/cafe\u0301.txt"]),
        ("taxes-2062.pdf", ["a/taxes-2026.pdf"]),
        ("film.mkv", []),
    ],
)
def test_near_match_differs_in_case_unicode_form_or_a_few_letters(wanted, expected):
    names = ["Beach.JPG", "BEACH.jpg", "beach2.jpg", "cafe\u0301.txt", "taxes-2026.pdf"]

    assert entries.list_near_matches(wanted, [f"a/{name}" for name in names]) == expected


def test_entries_are_read_after_a_greeting_and_only_a_file_has_logs():
    listed = entries.parse_entries("Welcome\nd 4096 1.0 trip\0f 7 2.5 trip-journal\0f 1 3.0 trip-journal-wal\0")

    assert listed["trip-journal"] == ("f", 7, 2)
    assert [entries.list_logs(name, listed) for name in listed] == [(), ("-wal",), ()]


def test_only_logical_volumes_in_one_piece_on_one_disk_are_read():
    """The metadata is from LVM 2.03.31. Its volumes are swap, root, one in two pieces, and one between those."""
    metadata = (Path(__file__).parents[3] / "data/pvck-metadata.txt").read_text()

    extents = image.parse_logical_volumes(metadata, 10 * MIB)

    assert [(offset / MIB, size / MIB) for offset, size in extents] == [(11, 8), (19, 60), (87, 4)]
    assert image.parse_logical_volumes(f"{metadata}pe_start = 2048\n", 0) == image.parse_logical_volumes("", 0) == []

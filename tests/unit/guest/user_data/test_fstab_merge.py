"""Which fstab entry is used where the previous OS, the current one and its setup script differ."""

import pytest

from homelab.guest.storage.fstab import DATA_MOUNT, LONGHORN_DIR, has_longhorn_conflict, parse_fstab
from homelab.guest.user_data.fstab_merge import SavedFstab, ScriptFstab, choose_entries, with_mounts
from homelab.guest.user_data.mounts import SavedMount, list_disabled_mounts

OLD, NEW, MINE = (f"{host}:/media /mnt nfs ro 0 0" for host in ("old", "new", "mine"))
RESTORED = OLD.replace(" ro ", " ro,nofail,x-systemd.before=k3s.service ")
DISK, OTHER_DISK = (f"UUID={uuid} /mnt ext4 defaults 0 2" for uuid in "ab")
TUNED_DISK = DISK.replace("defaults", "noatime")
SWAP = "/swap.img none swap sw 0 0"
OURS = f"{DATA_MOUNT}{LONGHORN_DIR} {LONGHORN_DIR} none bind,nofail 0 0\n"
USERS = f"UUID=a {LONGHORN_DIR} ext4 defaults 0 2\n"


@pytest.mark.parametrize(
    ("saved", "script", "outdated", "used", "commented"),
    [
        ("", NEW, "", NEW, []),
        (OLD, "", OLD, OLD, []),
        (RESTORED, OLD, "", OLD, []),
        (RESTORED, NEW, OLD, NEW, [RESTORED]),
        (OLD, NEW, "", OLD, [NEW]),
        (MINE, NEW, OLD, MINE, [NEW]),
        (DISK, TUNED_DISK, DISK, TUNED_DISK, [DISK]),
        (DISK, OTHER_DISK, DISK, DISK, [OTHER_DISK]),
        (DISK, NEW, DISK, DISK, [NEW]),
        (DISK, DISK.replace("UUID=a", "/dev/sdc"), "", DISK, []),
        (SWAP.replace(" sw ", " defaults "), SWAP, "", SWAP, []),
    ],
)
def test_which_entry_wins(saved: str, script: str, outdated: str, used: str, commented: list[str]) -> None:
    written = ScriptFstab("", script, {"/mnt": outdated})

    (choice,) = choose_entries(SavedFstab(saved), script, written, {"/dev/sdc": "a"}, ()).values()

    assert (str(choice.entry), [str(mount.line) for mount in choice.rejected]) == (used, commented)


@pytest.mark.parametrize(("saved", "own", "replacement"), [(NEW, OLD, []), (OTHER_DISK, DISK, [OTHER_DISK])])
def test_undo_brings_back_an_earlier_share_but_not_an_earlier_disk(
    saved: str, own: str, replacement: list[str]
) -> None:
    choices = choose_entries(SavedFstab(saved), own, ScriptFstab(own, own), {}, ())

    assert [str(choice.entry) for choice in choices.values()] == replacement


@pytest.mark.parametrize("text", [DISK, f"{DISK}\n{OTHER_DISK}"])
def test_disk_that_was_mounted_wins_over_the_one_in_fstab(text: str) -> None:
    saved = SavedFstab(text, mounted={"/mnt": "b"})

    assert saved.entries()["/mnt"].source == "UUID=b"
    assert [str(mount.line) for mount in saved.unused()] == [DISK]


@pytest.mark.parametrize(
    ("text", "mounted", "was_users"),
    [
        (OURS + USERS, None, False),
        (USERS + OURS, None, True),
        (USERS, None, True),
        (OURS + USERS, "a", True),
        (USERS, "data", False),
        (OURS, "data", False),
    ],
)
def test_which_disk_longhorn_used(text: str, mounted: str | None, was_users: bool) -> None:
    saved = SavedFstab(text, mounted={DATA_MOUNT: "data", LONGHORN_DIR: mounted} if mounted else {})

    assert saved.had_user_mount(LONGHORN_DIR) == was_users
    assert has_longhorn_conflict(text) == (text == OURS + USERS)


def test_script_sees_local_disks_even_if_they_are_commented_out_but_no_shares() -> None:
    local = [DISK, "/mnt/films /srv/films none bind 0 0", "tank/a /tank zfs defaults 0 0"]
    others = ["nas:/a /srv/a nfs", "//nas/b /srv/b cifs", "/home/c /srv/c none bind", "/dev/sdd none swap"]
    comments = ["# LABEL=usb /srv/usb ext4 # homelab: it is missing", "# nas:/d /srv/d nfs # homelab: it is missing"]

    active, disabled = SavedFstab("\n".join(local + others + comments)).local_disks()

    assert (list(map(str, active)), [mount.line.place for mount in disabled]) == (local, ["/srv/usb"])


def test_commented_entry_is_carried_over_once_until_it_is_in_use_again() -> None:
    (entry,) = parse_fstab(DISK)
    disabled = [SavedMount(entry, "/dev/disk/by-uuid/a is missing")]
    first = with_mounts("# a comment\n", disabled)

    assert list_disabled_mounts(first) == SavedFstab(first).unused() == disabled
    assert with_mounts(first, disabled) == first
    assert list_disabled_mounts(with_mounts(first, [SavedMount(entry)])) == []


@pytest.mark.parametrize("mounted", [{}, {"/mnt": "a"}])
def test_first_of_two_entries_wins_unless_the_second_was_mounted(mounted: dict[str, str]) -> None:
    saved = SavedFstab(f"{DISK}\n{OTHER_DISK}", mounted=mounted)

    assert str(saved.entries()["/mnt"]) == DISK
    assert [str(mount.line) for mount in saved.unused()] == [OTHER_DISK]


@pytest.mark.parametrize(
    ("options", "restored"),
    [
        ("comment=cloudconfig", "defaults"),
        ("noatime,x-systemd.requires=cloud-init.service,comment=cloudconfig", "noatime"),
        ("nofail,x-systemd.after=cloud-init-network.service,_netdev,comment=cloudconfig", "nofail,_netdev"),
        ("x-systemd.requires=iscsid.service,comment=cloudconfig", "x-systemd.requires=iscsid.service"),
    ],
)
def test_mount_from_cloud_init_is_restored_as_the_users_own_unless_the_snippet_has_made_it_again(
    options: str, restored: str
) -> None:
    text = f"/dev/sdb\t/mnt\text4\t{options}\t0\t2\n/swap.img none swap sw,comment=cloudconfig 0 0\n"
    saved = SavedFstab(text, {"/dev/sdb": "a"})

    choices = choose_entries(saved, "", ScriptFstab("", ""), {}, ())

    assert [str(choice.entry) for choice in choices.values()] == [f"UUID=a /mnt ext4 {restored} 0 2"]
    assert choose_entries(saved, text, ScriptFstab(text, text), {"/dev/sdb": "a"}, ()) == {}

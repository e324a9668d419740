"""A library that has outgrown `local` is backed up into a store in a thin pool, and the guests there come first."""

import re

import pytest

from support import library
from support.homes import fill_thin_pool
from support.recipe import create_token
from support.scenarios.nights import pass_nights

NAME = "k3s-vm-pve2"
STORE = "homelab-local-lvm-pve1"


@pytest.fixture
def home(lab, quick_start):
    """The library on pve2 fits into no `local`, and pve1 has the only other pool."""
    home = quick_start("bare", VM_DISK_SIZE="150G", VM_DISK_SIZE_1=None, VM_DISK_SIZE_2=None, VM_DISK_SIZE_3=None)
    lab.fault("pod-on", node=NAME, kind="local-path", pod="photos")
    library.hold(lab, "pve2", 70)
    return home


def read_news(home):
    return "\n".join(f"{message.title}\n{message.text}" for message in home.taken())


def test_large_library_gets_a_store_that_gives_way_to_the_guests_and_outlasts_the_schedule(lab, home):
    free_gib = library.measure_free_gib(lab, "pve1", "local-lvm")

    pass_nights(home, 3)

    archives = library.list_all_archives(lab)
    assert [path.startswith(f"pve1:/mnt/pve/{STORE}/dump/") for path in archives] == [True] * 3
    assert 80 < free_gib - library.measure_free_gib(lab, "pve1", "local-lvm") < 90
    assert read_news(home).count(f"added the storage {STORE}") == 1
    assert lab.shell("pve1", f"pvesm list {STORE}").count("-homelab-") == 3

    library.change_store(lab, "pve1", snapshots=["before-upgrade"])
    fill_thin_pool(lab, 340, free_gib=33.9)
    home.tick()
    assert library.list_all_archives(lab) == archives
    assert "lvremove -y pve/before-upgrade" in read_news(home)

    library.change_store(lab, "pve1", snapshots=[])
    home.tick(20, every=20)
    assert library.list_all_archives(lab) == archives[1:]
    assert f"deleted 1 nightly backup from {STORE}" in read_news(home)

    run = home.must("schedule", "--off")
    assert f"The storage {STORE}, which homelab has added for backups, stays and takes 8" in run.text
    assert "lvremove -y pve/homelab-backups-data" in run.text


def test_store_keeps_the_guests_reserve_although_the_token_cannot_see_their_disks(lab, home):
    def read_room():
        return re.findall(rf"may take another\s+([\d.]+)\s+GiB\s+of\s+{STORE}", home.laptop("status", "--details").out)

    pass_nights(home)
    lab.shell("pve1", "qm create 150 --scsi0 local-lvm:10")
    (room,) = read_room()

    home.set(API_TOKEN=create_token(lab))
    assert read_room() == [room]

    # The token now sees the disks of homelab's VM, but not those of the other guest.
    lab.shell("pve1", "pveum role modify Homelab --append 1 --privs Datastore.Audit")
    lab.shell("pve1", "pveum acl delete /vms --users homelab@pve --roles Homelab")
    lab.shell("pve1", "pveum acl modify /vms --users homelab@pve --roles PVEAuditor")
    for vmid in (100, 101, 102):
        lab.shell("pve1", f"pveum acl modify /vms/{vmid} --users homelab@pve --roles Homelab")
    assert read_room() == [room]

    for host in ("pve1", "pve2", "pve3"):
        lab.fault("ssh-refused", node=host)
    assert read_room() == []


def test_store_that_a_reinstalled_host_has_lost_returns_but_not_one_that_the_owner_has_removed(lab, home):
    pass_nights(home)
    library.erase_stores(lab, "pve1", "local-lvm")
    assert home.laptop("status").exit_code == home.laptop().exit_code == 0

    pass_nights(home)
    assert [STORE in path for path in library.list_all_archives(lab)] == [True]

    lab.shell("pve1", f"pvesm remove {STORE}")
    pass_nights(home)
    assert STORE not in lab.shell("pve1", "cat /etc/pve/storage.cfg")


def test_backup_uses_the_next_place_if_a_store_cannot_be_made_and_status_says_why(lab, home):
    library.remove_xfsprogs(lab, "pve1")

    pass_nights(home, 2)

    assert {path.rpartition("/dump/")[0] for path in library.list_all_archives(lab)} == {
        "pve2:/mnt/pve/homelab-local-zfs-pve2"
    }
    assert "apt-get install xfsprogs" in home.laptop("status", "--details").text


def test_rewritten_library_that_does_not_fit_costs_no_archive_until_its_owner_follows_the_alert(lab, home):
    library.hold(lab, "pve2", 90)
    library.add_guest(lab, "pve1", "local-lvm", 200, 120)
    library.add_guest(lab, "pve2", "local-zfs", 900, 0, vmid=201)
    library.fill_guest(lab, library.measure_free_gib(lab, "pve2", "local-zfs") - 130, vmid=201)
    pass_nights(home, 2)
    before = library.list_all_archives(lab)
    home.taken()

    library.change_store(lab, "pve1", shares_blocks=False)
    pass_nights(home)
    home.tick(240, every=80)

    assert library.list_all_archives(lab) == before
    assert "needs attention" in read_news(home)

    for line in re.findall(r"pvesm free \S+", home.laptop("status").text):
        lab.shell("pve1", line)
    pass_nights(home)
    assert [path in before for path in library.list_all_archives(lab)] == [False]


def test_backups_name_a_broken_login_between_hosts_and_return_after_its_cure(lab, home):
    lab.shell("pve2", "echo > /etc/pve/nodes/pve1/ssh_known_hosts")
    pass_nights(home)
    assert "pve2 cannot log in to pve1" in read_news(home)
    details = home.laptop("status", "--details").text
    assert "next nightly backup will go" not in details

    lab.shell("pve1", re.search(r"pvecm\s+\w+", details)[0])
    pass_nights(home)

    assert [path.partition(":")[0] for path in library.list_all_archives(lab)] == ["pve2", "pve1"]

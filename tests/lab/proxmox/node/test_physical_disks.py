"""A node's disks, volume groups and pools, in the shapes that the source of pve-storage gives them."""

import pytest
from proxmoxer import ResourceException

from lab.lab_clients import api
from pvelab.lab import Lab


def test_volume_group_names_a_partition_whose_disk_has_the_type(lab: Lab) -> None:
    disks = api(lab).nodes("pve1").disks

    (group,) = disks.lvm.get()["children"]
    disk, partition = disks("list").get(**{"include-partitions": 1, "skipsmart": 1})

    assert (group["name"], group["children"][0]["name"]) == ("pve", partition["devpath"])
    assert (partition["type"], partition["parent"], partition["used"]) == ("partition", disk["devpath"], "LVM")
    assert (disk["type"], disk["used"], disk["health"]) == ("ssd", "partitions", "UNKNOWN")
    assert [(row["devpath"], row["used"]) for row in disks("list").get()] == [(disk["devpath"], "LVM")]


def test_pool_names_a_disk_by_a_link_that_the_list_of_disks_lacks(lab: Lab) -> None:
    disks = api(lab).nodes("pve2").disks

    (member,) = disks.zfs("rpool").get()["children"][0]["children"]
    (disk,) = disks("list").get()

    assert member["name"] == f"/dev/disk/by-id/nvme-{disk['wwn']}-part1"
    assert not member["name"].startswith(disk["by_id_link"])
    with pytest.raises(ResourceException, match="zpool status -P tank"):
        disks.zfs("tank").get()

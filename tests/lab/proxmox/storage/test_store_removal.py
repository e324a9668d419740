"""The volume of a store can be erased only once it is not mounted."""

import pytest

from pvelab.lab import SeedFailed

UNIT = r"'mnt-pve-homelab\x2dstore.mount'"


@pytest.mark.parametrize(
    ("host", "pool", "erase", "refusal"),
    [
        ("pve1", "lvmthin pve/data", "lvremove -y pve/homelab-backups-data", "filesystem in use"),
        ("pve2", "zfspool rpool/data", "zfs destroy -r rpool/data/homelab-backups", "dataset is busy"),
    ],
)
def test_mounted_store_is_erased_only_after_its_unit_is_stopped(lab, host, pool, erase, refusal):
    lab.shell(host, f"bash -c script make_store.sh create {pool} 1024 homelab-store /mnt/pve/homelab-store {host}")

    with pytest.raises(SeedFailed, match=refusal):
        lab.shell(host, erase)
    lab.shell(host, f"systemctl disable --now {UNIT} && rm /etc/systemd/system/{UNIT} && {erase}")

    with pytest.raises(SeedFailed, match="is none"):
        lab.shell(host, erase)


def test_other_form_of_lvremove_is_rejected_by_name(lab):
    with pytest.raises(SeedFailed, match="implements only"):
        lab.shell("pve1", "lvremove pve/vm-100-disk-0")

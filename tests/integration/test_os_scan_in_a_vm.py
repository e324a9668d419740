"""The scan of the OS disk in an emulated VM, with a provisioning marker and as an earlier version left it."""

from __future__ import annotations

import pytest

from homelab.clients.ssh.shell import Shell
from homelab.errors import HomelabError
from homelab.guest.system.os_update import install_updates
from homelab.guest.user_data.os_scan import describe, scan_running_os
from homelab.model import KnownImage
from pvelab.lab import Lab
from support.clock import SteppingClock

NAME = "k3s-vm-pve3"
IMAGE = KnownImage("0" * 12, 1_755_000_000.0)
AS_OF_AN_EARLIER_VERSION = (
    "rm -r /var/lib/homelab/provisioned /var/lib/homelab/image-time /etc/multipath /etc/sysctl.d/10-homelab-*"
)


@pytest.mark.parametrize("image", [IMAGE, KnownImage("0" * 12), None], ids=["dated", "undated", "unknown"])
def test_untouched_vm_without_a_marker_has_only_what_homelab_installs(lab: Lab, shell: Shell, image) -> None:
    lab.shell(NAME, AS_OF_AN_EARLIER_VERSION)
    expected = "packages nfs-common, open-iscsi, qemu-guest-agent; account ubuntu"
    assert describe(scan_running_os(shell, image)) == expected

    install_updates(shell, SteppingClock(), lambda _: None)

    assert describe(scan_running_os(shell, image)) == expected


def test_untouched_vm_has_no_changes_after_updates(shell: Shell) -> None:
    install_updates(shell, SteppingClock(), lambda _: None)

    assert scan_running_os(shell, IMAGE).is_empty


def test_everything_that_a_rebuild_does_not_preserve_is_named(lab: Lab, shell: Shell) -> None:
    lab.shell(
        NAME,
        """apt-get install -y jq sysstat cifs-utils
mkdir -p /mnt/nas /srv/photos/2025 /data /home/anna/.config /opt/cni/bin
echo '//nas/media /mnt/nas cifs nofail 0 0' >> /etc/fstab
touch /home/ubuntu/notes.txt /home/ubuntu/.bash_history /home/anna/.config/x /srv/photos/2025/a.jpg /data/x
touch /usr/local/bin/helm /opt/cni/bin/bridge /root/.nas /etc/cron.daily/backup /var/spool/cron/crontabs/root
mkdir -p /etc/systemd/system/cron.service.d /var/lib/docker/containers/4f /var/lib/docker/containers/5e
touch /etc/systemd/system/backup.timer /etc/systemd/system/cron.service.d/override.conf
touch /var/lib/docker/containers/4f/config.v2.json /var/lib/snapd/snaps/lxd_31333.snap""",
    )

    scan = scan_running_os(shell, IMAGE)

    assert scan.has_home_files
    assert describe(scan) == (
        "packages cifs-utils, jq, sysstat; snap lxd; files /data, /etc/cron.daily/backup, "
        "/etc/systemd/system/backup.timer, /etc/systemd/system/cron.service.d, /root/.nas, /srv/photos, "
        "/usr/local/bin/helm, /var/lib/docker, /var/spool/cron/crontabs/root"
    )


def test_disk_that_cannot_be_scanned_is_not_reported_as_unchanged(lab: Lab, shell: Shell) -> None:
    lab.shell(NAME, "rm -r /var/lib/dpkg/info")

    with pytest.raises(HomelabError, match=r"cannot scan the OS disk: .*dpkg's database is missing"):
        scan_running_os(shell, IMAGE)

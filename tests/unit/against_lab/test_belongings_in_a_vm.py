"""What people have put on a VM's system disk is found, in Ubuntu as the lab has it."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from e2e.conftest import Homelab
from homelab.errors import HomelabError
from homelab.model import KnownImage
from homelab.remote.ssh import Shell
from homelab.ubuntu.belongings import on_system_disk
from homelab.ubuntu.patching import patch
from pvelab.lab import Lab
from support.clock import SteppingClock
from unit.recorded import record_in

NAME = "k3s-vm-pve3"
OWN = ("qemu-guest-agent", "nfs-common", "open-iscsi=2.1*")
IMAGE = KnownImage("0" * 12, 1_755_000_000.0)


@pytest.mark.parametrize("image", [IMAGE, KnownImage("0" * 12), None], ids=["dated", "undated", "unknown"])
def test_vm_that_nobody_has_touched_has_nothing_of_its_owner(lab: Lab, shell: Shell, image: KnownImage | None) -> None:
    lab.shell(NAME, "apt-get install -y nfs-common open-iscsi")
    assert on_system_disk(shell, image, OWN) == ()

    patch(shell, SteppingClock(), lambda _: None)

    assert on_system_disk(shell, image, OWN) == ()


def test_vm_that_homelab_has_made_has_nothing_of_its_owner(
    lab: Lab, homelab: Homelab, new_login: Callable[[], Shell]
) -> None:
    assert homelab(NODE_ENABLED_1="0", NODE_ENABLED_2="0", CLOUD_PACKAGES="jq").exit_code == 0
    notes = lab.snapshot()["vms"]
    image = next(record_in(vm["config"]["description"]).image for vm in notes.values() if vm["config"]["name"] == NAME)

    assert image
    assert image.published_at
    assert on_system_disk(new_login(), image, (*OWN, "jq")) == ()
    assert on_system_disk(new_login(), image, OWN) == ("packages jq",)


def test_everything_that_people_put_there_is_named(lab: Lab, shell: Shell) -> None:
    lab.shell(
        NAME,
        """apt-get install -y jq sysstat cifs-utils
mkdir -p /mnt/nas /srv/photos/2025 /data /home/anna/.config /opt/cni/bin
echo '//nas/media /mnt/nas cifs credentials=/root/.nas,nofail 0 0' >> /etc/fstab
touch /home/ubuntu/notes.txt /home/ubuntu/.bash_history /home/anna/.config/x /srv/photos/2025/a.jpg /data/x
touch /usr/local/bin/helm /opt/cni/bin/bridge /root/.nas /etc/cron.daily/backup /var/spool/cron/crontabs/root
touch /etc/sysctl.d/99-inotify.conf
mkdir -p /etc/systemd/system/cron.service.d /var/lib/docker/containers/4f /var/lib/docker/containers/5e
touch /etc/systemd/system/backup.timer /etc/systemd/system/cron.service.d/override.conf
touch /var/lib/docker/containers/4f/config.v2.json /var/lib/snapd/snaps/lxd_31333.snap""",
    )

    assert on_system_disk(shell, IMAGE, OWN) == (
        "packages cifs-utils, jq, sysstat",
        "mounts /mnt/nas",
        "containers of docker (2)",
        "services backup.timer, cron.service",
        "cron jobs of root",
        "cron jobs in /etc/cron.daily/backup",
        "settings in /etc/sysctl.d/99-inotify.conf",
        "snaps lxd",
        "files in /data, /home/ubuntu, /srv, /usr/local",
    )


def test_what_cannot_be_read_is_no_proof_that_nothing_is_there(lab: Lab, shell: Shell) -> None:
    lab.shell(NAME, "rm /usr/share/doc/curl || rm -r /usr/share/doc")

    with pytest.raises(HomelabError, match="what people have put on its system disk is unknown"):
        on_system_disk(shell, IMAGE, OWN)

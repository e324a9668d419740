"""A setup script that has changed since the VM was built, and the files in which it meets the user's edits."""

from __future__ import annotations

from contextlib import suppress

from crash.arena import Arena
from pvelab.lab import Lab
from support.scenarios.world import NAME, ONLY_PVE3, vm_on

SETTINGS = {"VM_SETUP_SCRIPT": "setup.sh", **ONLY_PVE3}
DISK = "/dev/disk/by-id/scsi-0QEMU_QEMU_HARDDISK_drive-scsi1"
DIRECTORIES = ("/home/ubuntu/app", "/etc/rancher/app", "/etc/systemd/system/k3s-agent.service.d")


def build_edit_and_change(arena: Arena) -> None:
    """Build the VM with the first script, edit some of its files, and change the script."""
    arena.lab.shell("pve3", f"qm set 102 --scsi1 {arena.lab.spec.nodes[2].disk_storage}:1")
    _write(arena, "v1")
    assert arena.homelab("--replace", NAME, **SETTINGS).exit_code == 0
    for directory in (*DIRECTORIES, "/mnt/data"):
        arena.lab.shell(NAME, f"echo '# mine' > {directory}/edited.conf")
    _write(arena, "v2")


def rebuild_arguments(lab: Lab) -> list[str]:
    """A VM with an extra disk is rebuilt only if it is named, and naming it after the swap would rebuild it again."""
    return [] if "unused1" in vm_on(lab, "pve3")[1]["config"] else ["--replace", NAME]


def contents(lab: Lab) -> dict[str, str]:
    """Return the files, keyed as in `end_state`. The result is empty if the VM is off."""
    with suppress(KeyError):
        files = lab.shell(NAME, f"find {' '.join(DIRECTORIES)} /mnt/data -type f || true").split()
        entries = sorted(lab.shell(NAME, "grep /mnt/ /etc/fstab || true").splitlines())
        return {"/script/fstab": "\n".join(entries)} | {
            f"/script{path}": lab.shell(NAME, f"cat {path}") for path in files
        }
    return {}


def _write(arena: Arena, version: str) -> None:
    lines = [
        f"grep -q /mnt/data /etc/fstab || mkfs.ext4 -q {DISK}",
        f"grep -q /mnt/data /etc/fstab || echo '{DISK} /mnt/data ext4 defaults 0 2' >> /etc/fstab",
        f"grep -q /mnt/share /etc/fstab || echo '{version}:/share /mnt/share nfs noauto 0 0' >> /etc/fstab",
        f"mkdir -p {' '.join(DIRECTORIES)}",
        *(
            f"echo '# {version}' > {path}/{name}.conf"
            for path in DIRECTORIES
            for name in ("edited", "default", version)
        ),
        "touch /run/reboot-required",
    ]
    (arena.home / "setup.sh").write_text("\n".join(lines))

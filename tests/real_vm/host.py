"""A VM that plays a Proxmox host with a thin pool and a ZFS pool. Only `pvesm` is a stand-in."""

from __future__ import annotations

import shlex
import shutil
import subprocess
import time
from contextlib import suppress
from pathlib import Path

from pvelab.shell.command_line import Result
from real.container import call
from real_vm.control import Control

TESTS = Path(__file__).parents[1]
BOOT_TIMEOUT_S = 900
KERNEL_OPTIONS = "root=/dev/vda rw console=ttyS0 loglevel=5 mitigations=off"
WITHOUT_ZFS = "modprobe.blacklist=zfs systemd.mask=zfs.target"
FILES = {
    "etc/fstab": "/dev/vda / ext4 defaults 0 0\n",
    "etc/pve/storage.cfg": "dir: local\n\tpath /var/lib/vz\n",
    "etc/modules-load.d/zfs.conf": "zfs\n",
    "etc/systemd/system/pvelab-control.service": "[Service]\nExecStart=/usr/lib/pvelab/control\n",
    "etc/systemd/network/qemu.network": "[Match]\nType=ether\n[Network]\nAddress=10.0.2.15/24\n",
}
PVESM = r"""#!/bin/sh
set -eu
case $1 in
    add) mountpoint -q "$5" && printf '\ndir: %s\n\tpath %s\n' "$3" "$5" >>/etc/pve/storage.cfg ;;
    remove) sed -i "/^dir: $2\$/,+1d" /etc/pve/storage.cfg ;;
    *) exit 255 ;;
esac
sync /etc/pve/storage.cfg
"""
"""Like the real one, it refuses a folder that is not mounted. Source: PVE/API2/Storage/Config.pm."""


class Host:
    """It boots the system that image/build-host has made. /dev/vdb and /dev/vdc are empty drives of 2 GiB."""

    def __init__(self, system: Path, directory: Path, *, has_zfs: bool = True) -> None:
        self._system, self._directory = system, directory
        self._kernel_options = KERNEL_OPTIONS if has_zfs else f"{KERNEL_OPTIONS} {WITHOUT_ZFS}"
        self._control = Control("127.0.0.1")
        self._qemu: subprocess.Popen[bytes] | None = None
        shutil.rmtree(directory, ignore_errors=True)
        directory.mkdir()
        self._write_drives()

    def start(self) -> None:
        """Boot the VM, and wait until systemd has no job left."""
        self._qemu = subprocess.Popen(self._describe_machine(), cwd=self._directory, stdin=subprocess.DEVNULL)
        deadline = time.monotonic() + BOOT_TIMEOUT_S
        while time.monotonic() < deadline and self._qemu.poll() is None:
            with suppress(OSError):
                self.try_line("systemctl is-system-running --wait")
                return
            time.sleep(2)
        raise AssertionError(f"the host has not booted; see {self._directory}/console.log")

    def shut_down(self) -> str:
        """Return what the console has shown meanwhile."""
        assert self._qemu
        console = self._directory / "console.log"
        shown_bytes = console.stat().st_size
        with suppress(OSError):
            self.try_line("systemctl poweroff")
        self._qemu.wait(BOOT_TIMEOUT_S)
        return console.read_bytes()[shown_bytes:].decode(errors="replace")

    def reboot(self) -> None:
        self.shut_down()
        self.start()

    def cut_power(self) -> None:
        if self._qemu:
            self._qemu.kill()
            self._qemu.wait()

    def try_line(self, line: str, stdin: bytes = b"") -> Result:
        return self._control.run(shlex.join(["bash", "-o", "pipefail", "-c", line]), stdin)

    def run(self, line: str) -> str:
        """Run a line that must succeed, and return its output."""
        result = self.try_line(line)
        assert result.exit_code == 0, (line[:200], result.err.decode())
        return result.out.decode().strip()

    def _write_drives(self) -> None:
        for name, text in FILES.items():
            (self._system / name).parent.mkdir(exist_ok=True)
            (self._system / name).write_text(text)
            (self._system / name).chmod(0o644)
        pvesm = self._system / "usr/sbin/pvesm"
        pvesm.write_text(PVESM)
        pvesm.chmod(0o755)
        helpers = (TESTS / name for name in ("real_vm/image/control", "real/file_operations.py"))
        call("install", "-Dt", self._system / "usr/lib/pvelab", *helpers, TESTS / "support/vma_streams.py")
        units = ("pvelab-control.service", "systemd-networkd.service")
        call("chroot", self._system, "systemctl", "--root=/", "add-wants", "multi-user.target", *units)
        call("chroot", self._system, "systemctl", "--root=/", "disable", "nfs-server", "nfs-client.target", "rpcbind")

        call("mkfs.ext4", "-q", "-d", self._system, self._directory / "vda", "4G")
        call("truncate", "--size=2G", self._directory / "vdb", self._directory / "vdc")

    def _describe_machine(self) -> list[str]:
        (kernel,) = self._system.glob("boot/vmlinuz-*")
        (initrd,) = self._system.glob("boot/initrd.img-*")
        words = ["qemu-system-x86_64", "-nodefaults", "-no-reboot", "-display", "none", "-accel", "tcg", "-m", "2048"]
        words += ["-kernel", str(kernel), "-initrd", str(initrd), "-append", self._kernel_options]
        words += ["-chardev", "file,id=console,path=console.log,append=on", "-serial", "chardev:console"]
        words += ["-netdev", "user,id=net0,restrict=on,hostfwd=tcp:127.0.0.1:7000-10.0.2.15:7000"]
        words += ["-device", "virtio-net-pci,netdev=net0,romfile=", "-device", "virtio-rng-pci"]
        for name in ("vda", "vdb", "vdc"):
            words += ["-drive", f"file={name},format=raw,if=virtio,cache=unsafe,discard=on"]
        return words

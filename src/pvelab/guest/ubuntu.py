"""The disk content of a machine that was installed from Ubuntu's cloud image."""

from __future__ import annotations

import secrets
from collections.abc import Mapping
from functools import cache

from pvelab.clock import LabClock
from pvelab.guest.journal import Journal
from pvelab.guest.machine import Disk
from pvelab.guest.systemd import VENDOR_FOLDER, WANTS_FOLDER
from pvelab.network.certs import SshKeyPair, ssh_key_pair
from pvelab.network.machines import Account
from pvelab.shell.files import FileSystem, Mounted

SYSTEM_BYTES = 1_900 << 20
"""The space used by the image's files, of which only a few are emulated."""
LEAST_BYTES = 3 << 30
"""The size of the image's own file system; it grows to that of its disk at each boot."""
HOST_KEY = "/etc/ssh/ssh_host_ed25519_key"
MACHINE_ID = "/etc/machine-id"
AGENT_UNIT = "qemu-guest-agent.service"
SSH_UNIT = "ssh.service"
BUILT_AT = 1_754_380_800.0
"""The day of the image, 5 August 2025: all that is on it is at least as old."""
DOCS = "/usr/share/doc"
RSYNC = "/usr/bin/rsync"
DPKG_STATUS = "/var/lib/dpkg/status"
PACKAGES: Mapping[str, str] = {
    "base-files": "13ubuntu10.3",
    "cloud-init": "25.1.4-0ubuntu0~24.04.1",
    "cron": "3.0pl1-184ubuntu2",
    "curl": "8.5.0-2ubuntu10.6",
    "e2fsprogs": "1.47.0-2.4~exp1ubuntu4.1",
    "linux-image-virtual": "6.8.0-71.71",
    "multipath-tools": "0.9.4-5ubuntu8.1",
    "openssh-server": "1:9.6p1-3ubuntu13.13",
    "openssl": "3.0.13-0ubuntu3.5",
    "snapd": "2.68.5+ubuntu24.04.1",
    "systemd": "255.4-1ubuntu8.10",
}
"""A few of the image's packages, with their versions."""
DPKG_INFO = "/var/lib/dpkg/info"
PACKAGE_FILES: Mapping[str, tuple[str, ...]] = {
    "base-files": (
        *("/boot/", "/dev/", "/etc/os-release", "/home/", "/proc/", "/root/", "/run/", "/sys/", "/tmp/", "/usr/bin/"),
        *("/usr/sbin/", "/var/cache/", "/var/lib/dpkg/", "/var/log/", "/var/spool/", "/var/tmp/"),
    ),
    "cloud-init": ("/etc/cloud/cloud.cfg.d/", "/var/lib/cloud/"),
    "cron": (
        *("/etc/cron.d/.placeholder", "/etc/cron.daily/", "/etc/cron.hourly/", "/etc/cron.monthly/"),
        *("/etc/cron.weekly/", "/etc/default/", "/var/spool/cron/crontabs/", f"{VENDOR_FOLDER}/cron.service"),
        "/usr/bin/crontab",
    ),
    "e2fsprogs": ("/etc/cron.d/e2scrub_all",),
    "multipath-tools": ("/etc/multipath.conf",),
    "openssh-server": ("/etc/ssh/sshd_config.d/", f"{VENDOR_FOLDER}/ssh.service"),
    "openssl": ("/etc/ssl/certs/", "/etc/ssl/private/"),
    "snapd": ("/snap/", "/var/lib/snapd/snaps/partial/"),
    "systemd": ("/etc/modprobe.d/", "/etc/modules-load.d/", "/etc/sysctl.d/", "/etc/systemd/system/"),
    "cifs-utils": ("/sbin/mount.cifs",),
    "keepalived": ("/etc/keepalived/", "/usr/sbin/keepalived", f"{VENDOR_FOLDER}/keepalived.service"),
    "nfs-common": ("/sbin/mount.nfs",),
    "open-iscsi": (f"{VENDOR_FOLDER}/iscsid.service",),
    "qemu-guest-agent": (f"{VENDOR_FOLDER}/{AGENT_UNIT}",),
    "rsync": (RSYNC,),
    "sysstat": ("/etc/cron.d/sysstat",),
}
"""The emulated files of packages. Directories end with a slash. The files are empty, except units and os-release."""
_EMPTY_MD5 = "d41d8cd98f00b204e9800998ecf8427e"
_FIRST_UID = 1000
_FOLDERS = (
    *("/boot", "/etc/cloud/cloud.cfg.d", "/etc/cron.d", "/etc/cron.daily", "/etc/cron.hourly", "/etc/cron.monthly"),
    *("/etc/cron.weekly", "/etc/modprobe.d", "/etc/modules-load.d", "/etc/sysctl.d", "/etc/systemd/system", "/home"),
    *("/media", "/mnt", "/opt", "/root", "/run", "/snap", "/srv", "/tmp", "/usr/local/bin", "/usr/local/sbin"),
    *("/var/lib", "/var/lib/snapd/snaps/partial", "/var/spool/cron/crontabs", "/var/tmp"),
)
_FSTAB = """LABEL=cloudimg-rootfs	/	 ext4	discard,commit=30,errors=remount-ro	0 1
LABEL=BOOT	/boot	ext4	defaults	0 2
LABEL=UEFI	/boot/efi	vfat	umask=0077	0 1
"""
UNITS = {
    "ssh": ("OpenBSD Secure Shell server", "/usr/sbin/sshd -D"),
    "cron": ("Regular background program processing daemon", "/usr/sbin/cron -f -P"),
}
SERVICES = frozenset(command.split()[0] for _, command in UNITS.values()) | {"/usr/sbin/qemu-ga", "/usr/sbin/iscsid"}
_OS_RELEASE = """PRETTY_NAME="Ubuntu 24.04.3 LTS"
NAME="Ubuntu"
VERSION_ID="24.04"
VERSION="24.04.3 LTS (Noble Numbat)"
VERSION_CODENAME=noble
ID=ubuntu
ID_LIKE=debian
"""
NEXT_OS_RELEASE = b'PRETTY_NAME="Ubuntu 26.04 LTS"\nNAME="Ubuntu"\nVERSION_ID="26.04"\nID=ubuntu\n'
"""An image that ends with these bytes has them as its /etc/os-release. It differs in nothing else."""


def new_disk(clock: LabClock, size_bytes: int, *, is_lean: bool = False) -> Disk:
    """A disk with the image on it, never booted. A lean image lacks rsync and cron, as Debian's does."""
    files = _build_image(is_lean).copy(clock.now)
    files.mounted = [Mounted("/dev/sda1", "ext4", "/", max(size_bytes, LEAST_BYTES), SYSTEM_BYTES)]
    disk = Disk(files, Journal(clock.now))
    disk.accounts["root"] = Account("root", 0, "/root", sudo=True)
    return disk


@cache
def _build_image(is_lean: bool) -> FileSystem:
    files = FileSystem(lambda: BUILT_AT)
    for path in _FOLDERS:
        files.make_folder(path, parents=True)
    files.change("/root", mode=0o700)
    for path in ("/tmp", "/var/tmp"):
        files.change(path, mode=0o1777)
    files.provide("/etc/os-release", _OS_RELEASE.encode())
    files.provide("/etc/hostname", b"ubuntu\n")
    files.provide(MACHINE_ID, b"")
    files.provide("/etc/fstab", _FSTAB.encode())
    files.provide("/etc/sysctl.d/99-cloudimg-ipv6.conf")
    if not is_lean:
        files.provide(RSYNC)
    files.provide("/etc/passwd", b"root:x:0:0:root:/root:/bin/bash\n")
    packages = {name: version for name, version in PACKAGES.items() if not (is_lean and name == "cron")}
    for name in packages:
        unpack(files, name)
    files.provide(DPKG_STATUS, dpkg_status(packages).encode())
    for name, (description, command) in UNITS.items():
        if not (is_lean and name == "cron"):
            add_unit(files, name, description, command, is_wanted=True)
    files.date(BUILT_AT)
    return files


def dpkg_status(versions: Mapping[str, str]) -> str:
    """What dpkg remembers of the packages that are installed."""
    return "\n".join(_status_paragraph(name, version) for name, version in versions.items())


def _status_paragraph(name: str, version: str) -> str:
    text = f"Package: {name}\nStatus: install ok installed\nArchitecture: amd64\nVersion: {version}\n"
    paths = (path for path in PACKAGE_FILES.get(name, ()) if path.startswith("/etc/") and path != "/etc/os-release")
    conffiles = "".join(f" {path} {_EMPTY_MD5}\n" for path in paths if not path.endswith("/"))
    return f"{text}Conffiles:\n{conffiles}" if conffiles else text


def unpack(files: FileSystem, package: str) -> None:
    """Create the missing files of a package, and write dpkg's list of them and of their directories."""
    listed: dict[str, None] = {}
    for path in (*PACKAGE_FILES.get(package, ()), f"{DOCS}/{package}/"):
        if path.endswith("/"):
            files.make_folder(path.rstrip("/"), parents=True)
        elif not files.exists(path):
            files.provide(path)
        parts = path.strip("/").split("/")
        listed |= dict.fromkeys("/" + "/".join(parts[: depth + 1]) for depth in range(len(parts)))
    files.provide(f"{DPKG_INFO}/{package}.list", "\n".join(["/.", *listed, ""]).encode())


def add_unit(files: FileSystem, name: str, description: str, command: str, *, is_wanted: bool) -> None:
    """Install a service as a package does."""
    path = f"{VENDOR_FOLDER}/{name}.service"
    install = "\n[Install]\nWantedBy=multi-user.target\n" if is_wanted else ""
    files.provide(path, f"[Unit]\nDescription={description}\n\n[Service]\nExecStart={command}\n{install}".encode())
    if is_wanted:
        files.make_folder(WANTS_FOLDER, parents=True)
        if not files.exists(f"{WANTS_FOLDER}/{name}.service"):
            files.make_link(f"{WANTS_FOLDER}/{name}.service", path)


def add_account(disk: Disk, name: str, keys: list[str], *, sudo: bool) -> None:
    """Create a user if necessary, and add these keys. Like cloud-init, never remove a key."""
    account = disk.accounts.get(name)
    if account is None:
        home = "/root" if name == "root" else f"/home/{name}"
        account = Account(name, _FIRST_UID + len(disk.accounts) - 1, home)
        disk.accounts[name] = account
        line = f"{name}:x:{account.uid}:{account.uid}::{home}:/bin/bash\n"
        disk.files.write("/etc/passwd", disk.files.read("/etc/passwd") + line.encode())
        disk.files.make_folder(home, parents=True)
        disk.files.change(home, mode=0o750, owner=name)
    account.sudo = account.sudo or sudo
    folder = f"{account.home}/.ssh"
    disk.files.make_folder(folder, parents=True)
    disk.files.change(folder, mode=0o700, owner=name)
    path = f"{folder}/authorized_keys"
    present = disk.files.read(path).decode().splitlines() if disk.files.is_file(path) else []
    lines = "".join(f"{key}\n" for key in [*present, *(key for key in keys if key not in present)])
    disk.files.provide(path, lines.encode(), mode=0o600, owner=name)


def new_identity(disk: Disk, system_uuid: str = "") -> None:
    """Generate the machine ID at the first boot, as systemd does if it is missing. In a VM, it is the VM's UUID."""
    if not disk.files.read(MACHINE_ID).strip():
        machine_id = system_uuid.replace("-", "") or secrets.token_hex(16)
        disk.files.provide(MACHINE_ID, f"{machine_id}\n".encode(), mode=0o444)


def keep_host_key(disk: Disk, key: SshKeyPair | None = None) -> None:
    """Put an SSH host key in place, a new one by default."""
    pair = key or ssh_key_pair(f"root@{disk.files.read('/etc/hostname').decode().strip()}")
    disk.files.provide(HOST_KEY, pair.private_openssh, mode=0o600)
    disk.files.provide(f"{HOST_KEY}.pub", f"{pair.public_line}\n".encode())


def set_hostname(disk: Disk, name: str) -> None:
    """Name the machine."""
    disk.files.provide("/etc/hostname", f"{name}\n".encode())
    disk.files.provide("/etc/hosts", f"127.0.1.1 {name} {name}\n127.0.0.1 localhost\n".encode())

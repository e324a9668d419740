"""homelab and its test images rely only on what both Ubuntu's and Debian's cloud images have.

Before you add a package to IN_EVERY_IMAGE, look it up in both lists:

- Ubuntu: the `.manifest` file beside the image on https://cloud-images.ubuntu.com.
- Debian: the `.json` file beside the image on https://cloud.debian.org, or `package_config` in debian-cloud-images.

The packages below were looked up in that `package_config` for Debian 12 and 13, with their dependencies. For Ubuntu,
the source was the package list of a 24.04 system made from its image for Google Cloud, and not the manifest.
"""

import re
from pathlib import Path

import pytest

from homelab.guest.files import read_file
from homelab.guest.network import keepalived
from homelab.guest.new_os.packages import NEEDED_PACKAGES
from pvelab.guest import ubuntu
from pvelab.guest.commands import GUEST_COMMANDS
from pvelab.shell.coreutils import COMMANDS
from real.lines import list_programs

TESTS = Path(__file__).parents[2]
PROGRAMS = {
    "apt": "apt-get apt-mark",
    "bash": "bash",
    "cloud-init": "cloud-init",
    "coreutils": "cat chmod cp date dd df du echo env false ln ls mkdir mktemp mv printf rm sha256sum sha512sum sleep "
    "stat sync tail tee timeout touch true uname whoami",
    "curl": "curl",
    "dash": "cd exec exit sh [",
    "diffutils": "cmp",
    "dpkg": "dpkg dpkg-query",
    "e2fsprogs": "e2fsck mkfs.ext4 resize2fs",
    "findutils": "find xargs",
    "grep": "grep",
    "hostname": "hostname",
    "iproute2": "ip",
    "iptables": "iptables iptables-save iptables-restore ip6tables-save ip6tables-restore",
    "libc-bin": "getent",
    "mount": "mount umount",
    "procps": "sysctl",
    "python3": "python3",
    "rsync": "rsync",
    "sed": "sed",
    "sudo": "sudo",
    "systemd": "hostnamectl journalctl systemctl systemd-run systemd-tmpfiles",
    "systemd-sysv": "reboot",
    "tar": "tar",
    "util-linux": "blkid blockdev findmnt flock lsblk",
}
"""The programs that run in VMs, by their package."""
IN_EVERY_IMAGE = {
    *("apt", "apt-utils", "base-files", "bash", "ca-certificates", "cloud-guest-utils", "cloud-init", "coreutils"),
    *("curl", "dash", "dbus", "diffutils", "dosfstools", "dpkg", "e2fsprogs", "fdisk", "findutils", "gdisk", "grep"),
    *("grub-pc-bin", "hostname", "initramfs-tools", "iproute2", "iptables", "iputils-ping", "kmod", "libc-bin"),
    *("libpam-systemd", "login", "mount", "netplan.io", "openssh-server", "openssl", "procps", "python3", "sed"),
    *(
        "sudo",
        "systemd",
        "systemd-resolved",
        "systemd-sysv",
        "tar",
        "udev",
        "unattended-upgrades",
        "util-linux",
        "zstd",
    ),
}
ONLY_IN_UBUNTU = {"cron", "linux-image-virtual", "multipath-tools", "open-iscsi", "rsync", "snapd"}
INSTALLED_BY_HOMELAB = {*NEEDED_PACKAGES, keepalived.PACKAGE}
SCRIPTS = sorted(path.name for path in (TESTS.parent / "src/homelab/guest/files").glob("*.sh"))


def list_packages(script: str, variable: str) -> set[str]:
    return set(re.search(rf"^{variable}='([^']*)'", (TESTS / script).read_text(), re.MULTILINE)[1].split())


def list_script_programs(name: str) -> set[str]:
    """Return the first word of each command in one of the shell scripts for VMs."""
    text = re.sub(r"'[^'\n]*'|(^|\s)#.*|\\\n|\d?>&\d", " ", read_file(name), flags=re.MULTILINE)
    functions = set(re.findall(r"^(\w+)\(\)", text, flags=re.MULTILINE))
    text = re.sub(r'"[^"\n]*"', lambda string: string[0] if "$(" in string[0] else '""', text)
    plain_assignment = r'\b\w+=(\d+|""|\$\(\([^()]*\)\))$'
    text = re.sub(rf"^\w+\(\) {{$|^}}$|{plain_assignment}", " ", text, flags=re.MULTILINE)
    commands = (part.split() for part in re.split(r"[\n;|&]|\w+=\$\(|\b(?:if|then|fi|while|do|done|exec)\b", text))
    return {words[0] for words in commands if words} - functions


def test_every_program_is_in_both_images_or_installed_by_homelab():
    """Each scenario checks that lines.txt has the programs that homelab sends to a VM."""
    in_scripts = {program for name in SCRIPTS for program in list_script_programs(name)}
    emulated = {name for name in (*COMMANDS, *GUEST_COMMANDS) if not name.startswith("pvelab-")}
    usable = IN_EVERY_IMAGE | INSTALLED_BY_HOMELAB
    available = {program for package in PROGRAMS.keys() & usable for program in PROGRAMS[package].split()}

    assert {"rsync", "iptables-restore", "curl"} <= in_scripts
    assert (list_programs() | in_scripts | emulated) - available == set()


@pytest.mark.parametrize(
    ("script", "variable", "kernel"),
    [
        ("real/image/make", "installed", set()),
        ("real/image/common", "needed_to_boot", set()),
        ("real_vm/image/build-debian", "packages", {"linux-image-cloud-amd64"}),
    ],
)
def test_test_image_has_nothing_that_a_real_image_lacks(script, variable, kernel):
    assert list_packages(script, variable) - IN_EVERY_IMAGE == kernel


def test_real_guests_can_install_what_homelab_installs():
    assert list_packages("real/image/common", "offered") == INSTALLED_BY_HOMELAB


def test_emulated_image_has_nothing_that_ubuntu_lacks():
    assert ubuntu.PACKAGES.keys() <= IN_EVERY_IMAGE | ONLY_IN_UBUNTU

"""Whether the custom cloud-init files of a VM would spoil a new OS."""

import pytest
import yaml

from homelab.planning.specification.snippets import build_setting, find_objection, installs_k3s
from unit.builders import vm

USER = "user=local:snippets/user.yaml"
VENDOR = "vendor=local:snippets/vendor.yaml"
INSTALL = "runcmd: ['curl -sfL https://get.k3s.io | sh -']"
FORMAT = "runcmd: [mkfs.ext4 /dev/sdb]"
NESTED = f"a: {'[' * 2000}{']' * 2000}"


NAMES_DISK = "it names a disk, and may format it"
RUNS_CODE = "it runs commands, which may format the extra disk"


@pytest.mark.parametrize(
    ("settings", "user", "joins_k3s", "objection"),
    [
        pytest.param("ssh_authorized_keys: [KEY]", "ubuntu", True, "", id="harmless"),
        pytest.param("packages: [git]", "ubuntu", True, "it lacks the SSH key of this machine", id="another key"),
        pytest.param("users: [admin, KEY]", "ubuntu", True, "it lacks the user ubuntu", id="another user"),
        pytest.param("users: [admin]", "", True, "", id="other data may add the login"),
        pytest.param("users: [admin", "ubuntu", True, "", id="invalid YAML"),
        pytest.param("users: [KEY, {name: ubuntu, expiredate: 2032-02-30}]", "ubuntu", True, "", id="impossible date"),
        pytest.param(NESTED, "ubuntu", False, "", id="nested"),
        pytest.param(INSTALL, "", True, "it installs k3s", id="installs k3s"),
        pytest.param(FORMAT, "", False, NAMES_DISK, id="formats a disk"),
        pytest.param(f"{INSTALL}\nssh_authorized_keys: [KEY]", "ubuntu", False, "", id="homelab installs no k3s"),
    ],
)
def test_snippet_of_a_vm_without_an_extra_disk_is_left_out_only_for_what_it_names(settings, user, joins_k3s, objection):
    text = f"#cloud-config\n{settings}\n"

    assert find_objection(text, has_extra_disk=False, joins_k3s=joins_k3s, user=user, keys=["KEY"]) == objection


@pytest.mark.parametrize("joins_k3s", [True, False])
def test_snippet_that_only_includes_other_files_may_install_k3s(joins_k3s):
    text = "#include\nhttps://example.com/node.yaml\n"

    assert bool(find_objection(text, has_extra_disk=False, joins_k3s=joins_k3s)) is joins_k3s


NAMING_A_DISK = (
    "mkfs.ext4 -q /dev/sdb",
    "sudo /sbin/mkfs -t ext4 /dev/disk/by-id/scsi-0QEMU_QEMU_HARDDISK_drive-scsi1",
    "mke2fs -t ext4 \\\n  $DISK",
    'mkfs.xfs -f "$(find-disk)"',
    "wipefs -af $1",
    "sgdisk --zap-all $1 || true",
    "parted -s $(readlink -f $1) mklabel gpt",
    "pvcreate -ff -y $1",
    "zpool create -f tank sdb",
    "cryptsetup -q luksFormat $1 /root/key",
    "dd if=/dev/zero of=/dev/vdb bs=1M count=100",
    "sh /opt/prepare.sh /dev/nvme0n1",
    "sh /opt/prepare.sh /dev/$name",
    "sh /opt/prepare.sh /dev/mapper/data",
    "blkid /dev/sdb || mkfs.ext4 /dev/sdb",
    "lsblk -no FSTYPE,MOUNTPOINT /dev/sdb | grep -q /mnt/media || mkfs.ext4 -q /dev/sdb",
)
NAMING_NO_DISK = (
    "echo ran > /etc/greeting 2>/dev/null",
    "dd if=/dev/zero of=/swapfile bs=1M count=$SIZE",
    "head -c 16 /dev/urandom > /dev/shm/key; echo done > /dev/ttyS0",
    "curl -sfL https://example.com/prepare.sh | sh",
    "echo bWtmcw== | base64 -d | sh",
)


@pytest.mark.parametrize("script", [*NAMING_A_DISK, *NAMING_NO_DISK])
def test_commands_are_judged_alike_wherever_the_snippet_has_them(script):
    settings = ({"runcmd": script.split("\n")}, {"bootcmd": [script]}, {"write_files": [{"content": script}]})
    texts = [f"#!/bin/sh\n{script}\n", *(f"#cloud-config\n{yaml.safe_dump(one)}" for one in settings)]
    objections = [NAMES_DISK, NAMES_DISK] if script in NAMING_A_DISK else ["", RUNS_CODE]

    for text in (*texts, *(text.replace("\n", "\r\n") for text in texts)):
        assert [find_objection(text, has_extra_disk=has, joins_k3s=True) for has in (False, True)] == objections, text


@pytest.mark.parametrize(
    ("text", "objection"),
    [
        ("", ""),
        ("#cloud-config\n", ""),
        ("#cloud-config\npackages: [qemu-guest-agent]\ntimezone: UTC\nssh_pwauth: false\n", ""),
        ("#cloud-config\n# runcmd: [mkfs.ext4 /dev/sdb]\nmounts: [[LABEL=media, /mnt/media]]\n", ""),
        ("#cloud-config\ndisk_setup: {ephemeral0: {layout: true, overwrite: false}}\n", NAMES_DISK),
        ("#cloud-config\nfs_setup: [{device: sdb, filesystem: ext4}]\n", NAMES_DISK),
        ("#cloud-config\nansible: {pull: {url: 'https://example.com/play.git'}}\n", RUNS_CODE),
        ("#cloud-config\nsnap: {commands: [[sh, /opt/prepare.sh]]}\n", RUNS_CODE),
        ("#cloud-config\npackages: [git\n", RUNS_CODE),
        pytest.param(f"#cloud-config\n{NESTED}\n", RUNS_CODE, id="too deep to tell"),
        ("#cloud-config-archive\n- {type: text/x-shellscript, content: date}\n", RUNS_CODE),
        ("## template: jinja\n#cloud-config\nhostname: {{ v1.local_hostname }}\n", RUNS_CODE),
        ("#include\nhttps://example.com/node.yaml\n", RUNS_CODE),
        ("Content-Type: multipart/mixed; boundary=x\n", RUNS_CODE),
    ],
)
def test_beside_an_extra_disk_only_a_snippet_of_plain_settings_runs_again(text, objection):
    assert find_objection(text, has_extra_disk=True, joins_k3s=False) == objection


@pytest.mark.parametrize(
    ("line", "is_installer"),
    [
        ("- curl -sfL https://get.k3s.io | sh -s - server --cluster-init  # the first server", True),
        ("- INSTALL_K3S_SKIP_DOWNLOAD=true /opt/setup.sh", True),
        ("- [sh, /opt/install-k3s.sh]", True),
        ("- curl -sfL https://rancher-mirror.rancher.cn/k3s/k3s-install.sh | sh -", True),
        ("- k3sup join --local", True),
        ("- wget https://github.com/k3s-io/k3s/releases/latest/download/k3s", True),
        ("    ExecStart=/usr/local/bin/k3s agent", True),
        ("# - curl -sfL https://get.k3s.io | sh -", False),
        ('- echo "step #1" && curl -sfL https://get.k3s.io | sh -', True),
        ("hostname: k3s-vm-pve1", False),
        ("- path: /etc/rancher/k3s/registries.yaml", False),
        ("final_message: the k3s server has booted", False),
    ],
)
def test_installer_of_k3s_is_told_from_other_mentions_of_k3s(line, is_installer):
    assert installs_k3s(f"#cloud-config\nruncmd:\n{line}\n") is is_installer


@pytest.mark.parametrize(
    ("cicustom", "snippets", "setting"),
    [
        (USER, {"user": ""}, {"cicustom": ""}),
        (f"{USER},{VENDOR}", {"user": ""}, {"cicustom": VENDOR}),
        (f"{USER},{VENDOR}", {"vendor": ""}, {"cicustom": USER}),
        (f"{USER},{VENDOR}", {"user": "", "vendor": ""}, {"cicustom": ""}),
        (VENDOR, {"user": "local:snippets/user.yaml"}, {"cicustom": f"{VENDOR},{USER}"}),
        (USER, {"user": "local:snippets/user.yaml"}, {}),
        (VENDOR, {"user": ""}, {}),
    ],
)
def test_only_the_named_snippets_are_changed_and_only_if_they_differ(cicustom, snippets, setting):
    assert build_setting(vm({"cicustom": cicustom}).config, snippets) == setting

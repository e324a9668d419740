"""The scan of an OS disk, run on a real directory tree that resembles Ubuntu."""

import errno
import hashlib
import io
import json
import os
import random
import runpy
import shutil
import subprocess
import sys
import tarfile

import pytest

from homelab.guest.files import k3s_files, record_pod_mounts, scan_os_disk, select_home_files
from homelab.guest.files.scan_os_disk import MARKER, Disk, Scan, condense
from homelab.guest.user_data import os_scan
from homelab.model.os_changes import SCAN_VERSION, OsChange, OsChangeKind, OsScan
from homelab.model.public_keys import mark_as_added

pytestmark = [pytest.mark.slow, pytest.mark.skipif(sys.platform != "linux", reason="the scan runs in Linux VMs")]

UNITS = "/etc/systemd/system"
WANTS = f"{UNITS}/multi-user.target.wants"
IMAGE_PACKAGES = {
    "base-files": (
        "/boot/",
        "/etc/",
        "/home/",
        "/usr/share/",
        "/var/lib/",
        "/var/spool/",
        "/var/tmp/",
        "/var/backups/",
    ),
    "cron": ("/etc/crontab", "/etc/cron.d/e2scrub_all", "/etc/cron.daily/", "/lib/systemd/system/cron.service"),
    "sudo": ("/etc/sudoers", "/etc/sudoers.d/", "/bin/sudo"),
    "systemd": (f"{UNITS}/", "/etc/sysctl.d/", "/lib/systemd/system/fstrim.timer"),
    "openssl": ("/etc/ssl/certs/",),
    "libpam-runtime": ("/etc/pam.d/",),
}


class Ubuntu:
    """An OS in a directory, with dpkg's database."""

    def __init__(self, root, *, gets_inventory=True):
        self.gets_inventory = gets_inventory
        self.root = root
        self.status = {}
        for name in ("bin", "lib"):
            (root / "usr" / name).mkdir(parents=True)
            (root / name).symlink_to(f"usr/{name}")
        for name, paths in IMAGE_PACKAGES.items():
            self.install(name, *paths)
        self.write("/etc/passwd", "root:x:0:0::/root:/bin/sh\nubuntu:x:1000:1000::/home/ubuntu:/bin/sh\n")
        self.write("/etc/ssh/sshd_config", "Port 22")
        self.write("/var/lib/ucf/hashfile", f"{md5('Port 22')}  /etc/ssh/sshd_config\n")
        self.write("/var/lib/snapd/seed/snaps/lxd_29351.snap")
        self.write("/var/lib/homelab/system-id")
        self.link(f"{WANTS}/cron.service", "/lib/systemd/system/cron.service")
        self.tick()

    def path(self, path):
        return self.root / path.lstrip("/")

    def write(self, path, text="text"):
        self.path(path).parent.mkdir(parents=True, exist_ok=True)
        self.path(path).write_text(text)

    def link(self, path, target):
        self.path(path).parent.mkdir(parents=True, exist_ok=True)
        self.path(path).symlink_to(target)

    def move(self, old, new):
        self.path(new).parent.mkdir(parents=True, exist_ok=True)
        self.path(old).rename(self.path(new))

    def install(self, package, *paths, text="text"):
        """Install or update a package. Directories end with a slash."""
        paths = (*paths, f"/usr/share/doc/{package}/")
        files = [path for path in paths if not path.endswith("/")]
        for path in paths:
            self.write(path, text) if path in files else self.path(path).mkdir(parents=True, exist_ok=True)
        listed = {name for path in paths for name in (path.rstrip("/"), *scan_os_disk.parents_of(path))}
        self.write(f"/var/lib/dpkg/info/{package}.md5sums", "".join(f"{md5(text)}  {path[1:]}\n" for path in files))
        self.write(f"/var/lib/dpkg/info/{package}.list", "\n".join(["/.", *sorted(listed), ""]))
        conffiles = "".join(f" {path} {md5(text)}\n" for path in files if path.startswith("/etc/"))
        self.status[package] = f"Package: {package}\nStatus: install ok installed\nConffiles:\n{conffiles}"
        self.write("/var/lib/dpkg/status", "\n".join(self.status.values()))

    def tick(self):
        """Return once a new file would have a later time than all existing ones, which takes one kernel tick."""
        probe = self.path("/var/lib/homelab/clock.probe")
        probe.touch()
        before = probe.stat().st_ctime
        while probe.stat().st_ctime <= before:
            probe.touch()

    def provision(self):
        scan_os_disk.write_marker(Disk(str(self.root)))
        marker = json.loads(self.path(MARKER).read_text())
        if not self.gets_inventory and marker.pop("inventory", None):
            self.write(MARKER, json.dumps(marker))
        self.tick()

    def scan(self, **options):
        return Scan(Disk(str(self.root)), options)

    def changes(self, **options):
        return self.scan(**options).changes()


def md5(text):
    return hashlib.md5(text.encode()).hexdigest()


@pytest.fixture
def image(tmp_path):
    return Ubuntu(tmp_path)


@pytest.fixture(params=[True, False], ids=["inventory", "1.8.1"])
def any_image(tmp_path, request):
    """An OS that this version provisions, and one that gets the marker of 1.8.1, which has no inventory."""
    return Ubuntu(tmp_path, gets_inventory=request.param)


@pytest.fixture
def ubuntu(image):
    image.write("/etc/machine-id")  # the first boot
    image.provision()
    return image


def test_new_permissions_of_a_provisioned_file_are_listed(any_image):
    any_image.write("/usr/local/bin/backup")
    any_image.provision()

    any_image.path("/usr/local/bin/backup").chmod(0o700)

    assert any_image.changes() == [("file", "/usr/local/bin/backup")]


GENERATED_FILES = (
    *("/etc/xml/catalog", "/etc/xml/polkitd.xml.old", "/etc/sgml/xml-core.cat", "/var/lib/xml-core/polkitd"),
    *("/var/lib/sgml-base/supercatalog", "/usr/libexec/kubernetes/kubelet-plugins/volume/exec/nodeagent~uds/uds"),
    "/var/tmp/dracut.dQ3xVb/initramfs/etc/fstab.empty",
    *("/etc/timezone", "/var/lib/swcatalog/yaml/a", "/etc/multipath/conf.d/homelab-longhorn.conf"),
    *("/etc/ld.so.cache", "/etc/shadow-", "/etc/ssh/ssh_host_rsa_key", "/etc/ssl/certs/ca-certificates.crt"),
    *("/etc/hosts", "/etc/fstab", "/etc/crontab.dpkg-dist", "/etc/iscsi/initiatorname.iscsi", "/tmp/a", "/var/log/a/b"),
    *("/boot/initrd.img-6.8.0-84-generic", "/lib/modules/6.8.0-84-generic/modules.dep", "/root/.bash_history"),
    *("/usr/lib/python3/dist-packages/a/__pycache__/b.pyc", "/var/backups/dpkg.status.1.gz", "/home/ubuntu/notes"),
    *("/var/lib/update-notifier/updates-available", "/var/lib/snapd/state.json", "/opt/cni/bin/bridge"),
    "/var/lib/snapd/pki/v1/merged/ca-certificates.crt",
    *("/var/lib/snapd/snaps/core22_1748.snap", "/var/lib/snapd/snaps/lxd_31333.snap", "/usr/local/bin/k3s"),
    *(f"{UNITS}/snap-core22-1748.mount", f"{UNITS}/snap.lxd.daemon.service", f"{UNITS}/k3s-agent.service.env"),
    *(f"{UNITS}/k3s-agent.service.d/homelab-data.conf", "/var/lib/rancher/k3s/agent/a", "/etc/rancher/k3s/config.yaml"),
)


def test_untouched_os_has_no_changes_after_updates_and_k3s(any_image):
    ubuntu = any_image
    ubuntu.write("/etc/locale.gen")
    ubuntu.provision()
    ubuntu.write("/etc/locale.gen")
    for name, paths in IMAGE_PACKAGES.items():
        ubuntu.install(name, *paths, text="newer")
    ubuntu.install("linux-image-6.8.0-84-generic", "/boot/vmlinuz-6.8.0-84-generic")
    ubuntu.write("/var/lib/apt/extended_states", "Package: linux-image-6.8.0-84-generic\nAuto-Installed: 1\n")
    for path in GENERATED_FILES:
        ubuntu.write(path)
    ubuntu.link("/usr/bin/editor", "/etc/alternatives/editor")
    ubuntu.link("/etc/ssl/certs/0123abcd.0", "a.pem")
    ubuntu.link(f"{WANTS}/k3s-agent.service", f"{UNITS}/k3s-agent.service")
    ubuntu.link(f"{WANTS}/rpcbind.service", "/lib/systemd/system/rpcbind.service")
    ubuntu.write("/var/lib/systemd/deb-systemd-helper-enabled/multi-user.target.wants/rpcbind.service", "")
    ubuntu.path("/bin/sudo").chmod(0o755)
    ubuntu.path("/mnt/empty").mkdir(parents=True)

    assert ubuntu.changes() == []


@pytest.mark.parametrize(
    ("written", "reported"),
    [
        ("/etc/pihole/lists/gravity.db", "/etc/pihole"),
        ("/usr/share/hassio/a", "/usr/share/hassio"),
        ("/médias/films/a", "/médias"),
        ("/opt/app/db/state", "/opt/app"),
        ("/var/lib/docker/volumes/db/_data/a", "/var/lib/docker"),
        ("/var/lib/containers/storage/overlay-containers/4f5e/a", "/var/lib/containers"),
        ("/var/snap/microk8s/common/a", "/var/snap/microk8s"),
        ("/var/www/html/index.html", "/var/www"),
        ("/var/lib/homelab/pihole/a", "/var/lib/homelab/pihole"),
        ("/var/lib/cloud/scripts/per-boot/a", "/var/lib/cloud/scripts"),
        ("/usr/libexec/kubernetes/kubelet-plugins/credential-provider/exec/ecr", "/usr/libexec"),
        ("/home/ubuntu/.ssh/authorized_keys.d/anna", "/home/ubuntu/.ssh/authorized_keys.d"),
        (f"{UNITS}/ssh.service.d/override.conf", f"{UNITS}/ssh.service.d"),
        *(
            (path, path)
            for path in (
                *("/etc/sudoers", "/etc/ssh/sshd_config", "/usr/bin/sudo", "/var/spool/cron/crontabs/ubuntu"),
                *("/etc/cron.d/odd\nname\x1b", "/etc/sysctl.d/99-größe x.conf", f"{UNITS}/mnt-nas.mount"),
                *("/usr/local/bin/helm", "/usr/local/bin/k3sup", "/root/.smbcredentials", "/etc/ssl/certs/mine.pem"),
                *(
                    "/etc/pam.d/common-auth",
                    "/var/backups/db.sql",
                    "/var/tmp/export",
                    "/home/ubuntu/.ssh/authorized_keys",
                    "/swap.img",
                ),
            )
        ),
    ],
)
def test_file_is_reported_by_its_topmost_directory_that_no_package_owns(ubuntu, written, reported):
    ubuntu.write(written, "mine")

    assert ubuntu.changes() == [("file", reported)]


def test_packages_snaps_units_and_accounts_are_reported_by_name(ubuntu):
    ubuntu.install("htop", "/bin/htop", "/etc/cron.d/htop")
    ubuntu.write("/var/lib/snapd/snaps/microk8s_7234.snap")
    ubuntu.link(f"{UNITS}/multipathd.service", "/dev/null")
    ubuntu.link(f"{UNITS}/timers.target.wants/fstrim.timer", "/lib/systemd/system/fstrim.timer")
    ubuntu.path(f"{WANTS}/cron.service").unlink()
    ubuntu.path("/etc/crontab").unlink()
    ubuntu.write("/etc/passwd", "ubuntu:x:1000:1000:::\nanna:x:1001:1001:::\nstatd:x:110:65534:::\n")

    assert ubuntu.changes() == [
        ("account", "anna"),
        ("deleted file", "/etc/crontab"),
        ("disabled unit", "cron.service"),
        ("enabled unit", "fstrim.timer"),
        ("masked unit", "multipathd.service"),
        ("package", "htop"),
        ("snap", "microk8s"),
    ]


def test_what_the_setup_script_did_is_not_reported_until_it_changes(image):
    image.install("tailscale", "/usr/bin/tailscale")
    image.write("/opt/tool/config")
    image.write("/etc/sudoers", "edited by the script")
    image.provision()
    image.install("tailscale", "/usr/bin/tailscale", text="newer")
    assert image.changes() == []

    image.write("/opt/tool/config", "edited later")
    image.provision()

    assert image.changes() == [("file", "/opt/tool")]


@pytest.mark.parametrize("path", ["/etc/default/keyboard", "/etc/sudoers", "/etc/locale.gen"])
def test_rewritten_file_is_reported_only_if_its_content_differs(image, path):
    image.write(path, "one")
    image.provision()
    image.write(path, "one")
    assert image.changes() == []

    image.write(path, "two")

    assert image.changes() == [("file", path)]


def test_file_beyond_the_checksum_limit_is_reported_once_it_is_written(image, monkeypatch):
    monkeypatch.setattr(scan_os_disk, "MAX_CHECKSUMMED_BYTES", 50_000)
    image.write("/opt/model", "x" * 60_000)
    image.provision()
    assert image.changes() == []

    image.write("/opt/model", "y" * 60_000)

    assert image.changes() == [("file", "/opt/model")]


@pytest.mark.parametrize(
    ("target", "reported"),
    [
        ("/srv/photos", "/srv/photos"),
        ("/opt/tool/photos", "/opt/tool"),
        ("/srv", "/srv/2025"),
        ("/var/backups", "/var/backups/2025"),
        ("/var/lib/cloud/scripts", "/var/lib/cloud/scripts"),
    ],
)
def test_directory_that_is_moved_out_of_home_is_reported(any_image, target, reported):
    for path in ("/etc/machine-id", "/opt/tool/config", "/home/ubuntu/photos/2025/wedding.jpg"):
        any_image.write(path)
    any_image.provision()

    any_image.move("/home/ubuntu/photos", target)

    assert any_image.changes() == [("file", reported)]


def test_directory_that_replaces_that_of_a_package_is_compared_with_the_package(any_image):
    any_image.write("/home/ubuntu/site/index.html", "mine")
    any_image.install("nginx", "/usr/share/html/index.html")
    any_image.provision()

    shutil.rmtree(any_image.path("/usr/share/html"))
    any_image.move("/home/ubuntu/site", "/usr/share/html")

    assert any_image.changes() == [("file", "/usr/share/html/index.html")]


def test_files_of_the_image_are_not_reported_when_their_directory_changes(any_image):
    any_image.write("/boot/grub/device.map")
    any_image.tick()
    any_image.write("/etc/machine-id")
    any_image.provision()

    any_image.write("/boot/grub/grub.cfg")

    assert any_image.changes() == []


@pytest.mark.parametrize("edited", ["/usr/share/vim/help.txt", "/usr/share/vim/help.txt.vim-tiny"])
def test_diverted_file_and_its_replacement_are_each_compared_with_their_own_package(any_image, edited):
    path = "/usr/share/vim/help.txt"
    any_image.install("vim-tiny", path, text="short")
    any_image.install("vim-runtime", path, text="long")
    any_image.write("/var/lib/dpkg/diversions", f"{path}\n{path}.vim-tiny\nvim-runtime\n")
    any_image.provision()
    any_image.write(path, "long")
    any_image.write(f"{path}.vim-tiny", "short")
    assert any_image.changes() == []

    any_image.write(edited, "mine")

    assert any_image.changes() == [("file", edited)]


@pytest.mark.parametrize("directory", ["/etc/iscsi", "/var/lib/iscsi"])
@pytest.mark.parametrize(("startup", "is_reported"), [("manual", False), ("automatic", True)])
def test_iscsi_target_is_reported_only_if_the_os_connects_it_at_boot(ubuntu, directory, startup, is_reported):
    record = f"{directory}/nodes/iqn.2005-10.org.freenas.ctl:nas/10.0.0.5,3260,1/default"
    ubuntu.write(record, f"node.tpgt = 1\nnode.startup = {startup}\nnode.conn[0].startup = manual\n")

    assert ubuntu.changes() == ([("file", directory)] if is_reported else [])


def test_result_names_the_version_of_the_scan_unless_it_is_from_1_8_1(ubuntu, capsys, monkeypatch):
    monkeypatch.setattr(os, "umask", lambda mask: mask)
    scan_os_disk.main("print", json.dumps({"root": str(ubuntu.root)}))

    assert os_scan.parse(capsys.readouterr().out).version == SCAN_VERSION
    assert os_scan.parse('{"scanned_at": 1, "changes": [], "has_home_files": false}').version == 1


def test_os_without_a_marker_counts_from_its_image_and_ignores_the_first_boot(image):
    image_time = image.path("/var/lib/dpkg/status").stat().st_ctime
    image_time = max(image_time, image.path(f"{WANTS}/cron.service").lstat().st_ctime)
    for path in ("/etc/netplan/50-cloud-init.yaml", "/home/ubuntu/.ssh/authorized_keys", "/etc/multipath.conf"):
        image.write(path)
    image.write("/var/lib/cloud/instances/1/sem/config_scripts_user")
    image.tick()
    assert image.changes(image_time=image_time) == [("account", "ubuntu"), ("file", "/etc/multipath.conf")]

    image.write("/etc/netplan/50-cloud-init.yaml", "edited")

    assert ("file", "/etc/netplan/50-cloud-init.yaml") in image.changes(image_time=image_time)


def test_os_without_a_marker_is_not_dated_by_an_image_that_is_newer_than_its_first_boot(image):
    image.write("/etc/machine-id")
    image.tick()
    image.write("/etc/pihole/a")

    assert ("file", "/etc/pihole") in image.changes(image_time=2**33)


def test_added_login_key_is_reported_even_after_cloud_init_has_run_again(image):
    keys = "/home/ubuntu/.ssh/authorized_keys"
    image.write(keys, "one")
    image.provision()
    image.write(keys, "one")
    assert image.changes() == []

    image.write(keys, "one, two")
    image.write("/var/lib/cloud/instances/2/sem/config_ssh")

    assert image.changes() == [("file", keys)]


def test_login_keys_that_homelab_has_added_are_not_changes_of_the_user(image):
    keys = "/home/ubuntu/.ssh/authorized_keys"
    image.write(keys, "one\n")
    image.provision()

    image.write(keys, f"one\n{mark_as_added('two')}\nthree homelab-schedule-0123abcd\n")

    assert image.changes() == []


@pytest.mark.parametrize(
    ("edit", "is_change"),
    [("rsa C\n", False), ("rsa C\nrsa D\n", True), ("", True)],
    ids=["no edit", "the user added a key", "the user removed a key"],
)
def test_keys_that_homelab_removes_are_no_change_and_hide_none(image, monkeypatch, edit, is_change):
    monkeypatch.setattr(os, "umask", lambda _mask: 0)
    keys = "/home/ubuntu/.ssh/authorized_keys"
    image.write(keys, "rsa A anna\nrsa AB\nrsa C\n")
    image.provision()
    image.write(keys, f"rsa A anna\nrsa AB\n{edit}")
    expected = [("file", keys)] if is_change else []

    for key, remaining in (("A", f"rsa AB\n{edit}"), ("AB", edit)):
        scan_os_disk.main("excuse", json.dumps({"root": str(image.root), "path": keys, "keys": [key]}))
        assert image.changes() == expected
        image.write(keys, remaining)
        assert image.changes() == expected


@pytest.mark.parametrize("edited", ["never", "before", "after"])
def test_key_that_homelab_adds_to_an_os_without_a_marker_is_no_change_and_hides_none(image, monkeypatch, edited):
    monkeypatch.setattr(os, "umask", lambda _mask: 0)
    keys = "/home/ubuntu/.ssh/authorized_keys"
    image_time = image.path("/var/lib/dpkg/status").stat().st_ctime
    image.write(keys, "one\n")
    image.write("/var/lib/homelab/image-time", str(image_time))
    image.write("/var/lib/cloud/instances/1/sem/config_ssh")
    image.tick()

    if edited == "before":
        image.write(keys, "one\ntwo\n")
    scan_os_disk.main("excuse", json.dumps({"root": str(image.root), "path": keys, "keys": []}))
    own_keys = "one\n" if edited == "never" else "one\ntwo\n"
    image.write(keys, f"{own_keys}three homelab-schedule-0123abcd\n")

    assert (("file", keys) in image.changes()) is (edited != "never")


def test_edited_apt_sources_are_reported_after_cloud_init_has_only_changed_the_network(image):
    image.provision()
    image.write("/etc/apt/sources.list", "mine")
    image.write("/etc/netplan/50-cloud-init.yaml")
    image.write("/var/lib/cloud/instances/2/sem/config_ssh")
    image.write("/var/lib/cloud/instances/2/homelab-network-only")

    ((_, path),) = image.changes()

    assert path.startswith("/etc/apt")


def test_directory_of_a_pod_is_reported_even_among_the_logs(ubuntu, monkeypatch):
    ubuntu.write("/var/lib/homelab/mounts.json", '["/var/log", "/var/log/pods", "/var/log/app"]')
    monkeypatch.setattr(scan_os_disk, "POD_MOUNTS_FILE", str(ubuntu.path("/var/lib/homelab/mounts.json")))
    for path in ("/var/log/syslog", "/var/log/pods/a/0.log", "/var/log/app/state"):
        ubuntu.write(path)

    assert ubuntu.changes() == [("file", "/var/log/app")]


def test_directory_that_moves_to_the_data_disk_is_left_out_but_not_its_neighbours(ubuntu):
    for path in ("/srv/apps/moving/a", "/srv/apps/my photos/a", "/srv/apps/other/a"):
        ubuntu.write(path)
    ubuntu.write("/etc/fstab", "/var/lib/homelab/data/srv/apps/my\\040photos /srv/apps/my\\040photos none bind 0 0\n")

    assert ubuntu.changes(preserved=["/srv/apps/moving"]) == [("file", "/srv/apps/other")]


def test_missing_package_database_makes_the_result_unknown(ubuntu):
    shutil.rmtree(ubuntu.path("/var/lib/dpkg"))

    with pytest.raises(OSError, match="dpkg's database is missing"):
        ubuntu.changes()


def test_marker_from_the_future_makes_the_result_unknown(ubuntu):
    os.utime(ubuntu.path(MARKER), (2**33, 2**33))

    with pytest.raises(OSError, match="clock"):
        ubuntu.changes()


def test_archive_has_the_small_files_with_their_modes(ubuntu):
    ubuntu.write("/etc/pihole/secret", "mine")
    ubuntu.path("/etc/pihole/secret").chmod(0o600)
    ubuntu.link("/etc/pihole/link", "secret")
    ubuntu.write("/etc/pihole/large", "x" * (scan_os_disk.MAX_ARCHIVED_FILE_BYTES + 1))
    stream = io.BytesIO()

    count = len(scan_os_disk.write_archive(ubuntu.scan(), ["/etc/pihole", "/etc/pihole/secret"], stream))

    with tarfile.open(fileobj=io.BytesIO(stream.getvalue())) as archive:
        assert (count, sorted(archive.getnames())) == (2, ["etc/pihole/link", "etc/pihole/secret"])
        assert archive.getmember("etc/pihole/secret").mode == 0o600
        assert archive.extractfile("etc/pihole/link").read() == b"mine"


AWKWARD_NAMES = (
    "a b",
    "é",
    ".hidden",
    "[x]",
    "*",
    "it's",
    "a\\b",
    "-rf",
    "x\ny",
    "$(id)",
    "\udcff",
    "a,b",
    "k3s",
    "tmp",
)
PLACES = ("", "/etc", "/etc/cron.d", "/usr/share", "/usr/local/bin", "/usr/lib", "/var", "/var/lib", "/root", "/boot")


@pytest.mark.parametrize("seed", range(10))
def test_every_written_moved_renamed_or_linked_file_is_covered_by_a_reported_path(any_image, seed):
    choose = random.Random(seed)
    # What a rebuild restored, what the setup script wrote, and what the scan ignores all exist before the marker.
    origins = ("/home/ubuntu", "/opt", "/var/cache")
    sources = [f"{choose.choice(origins)}/old{number}" for number in range(choose.choice([3, 30, 300]))]
    for source in sources:
        any_image.write(f"{source}/inner/file")
    any_image.provision()
    planted = []
    touched = []
    for number, source in enumerate(sources):
        names = [f"{choose.choice(AWKWARD_NAMES)} {depth}" for depth in range(choose.randrange(4))]
        target = "/".join([choose.choice(PLACES), *names, f"{choose.choice(AWKWARD_NAMES)}{number}"])
        how = choose.choice(["write", "move file", "move directory", "link", *["rename"] * source.startswith("/opt")])
        planted.append(plant(any_image, how, source, target))
        if how == "link" and not any_image.gets_inventory:  # a new link changes the time of the original too
            touched.append(source)

    reported = [name for _, name in any_image.changes() if name not in touched]

    for paths in (reported, condense(reported, os_scan.MAX_LISTED_PATHS)):
        assert [file for file in planted if not any(is_below(file, path) for path in paths)] == []
        assert [path for path in paths if not any(is_below(file, path) for file in planted)] == []
    assert len(condense(reported, os_scan.MAX_LISTED_PATHS)) <= os_scan.MAX_LISTED_PATHS


def plant(ubuntu, how, source, target):
    """Put a file at or below `target`, or rename a directory within `source`. Return the path of the file."""
    match how:
        case "write":
            ubuntu.write(target)
        case "move file":
            ubuntu.move(f"{source}/inner/file", target)
        case "link":
            ubuntu.path(target).parent.mkdir(parents=True, exist_ok=True)
            ubuntu.path(target).hardlink_to(ubuntu.path(f"{source}/inner/file"))
        case "move directory":
            ubuntu.move(source, target)
            return f"{target}/inner/file"
        case "rename":
            ubuntu.move(f"{source}/inner", f"{source}/renamed")
            return f"{source}/renamed/file"
    return target


def is_below(path, top):
    return f"{path}/".startswith(f"{top.rstrip('/')}/")


def test_long_list_names_the_fullest_directory_in_place_of_its_files():
    paths = ["/etc/sudoers", "/opt/app", *(f"/etc/cron.d/job{number}" for number in range(30))]

    assert condense(paths, 5) == ["/etc/cron.d", "/etc/sudoers", "/opt/app"]


def test_description_escapes_control_characters_and_survives_storage():
    changes = (
        OsChange(OsChangeKind.PACKAGE, "htop"),
        OsChange(OsChangeKind.PACKAGE, "jq"),
        OsChange(OsChangeKind.FILE, "/a\x1b"),
    )
    scan = OsScan(1.0, changes)

    assert os_scan.describe(scan) == "packages htop, jq; file /a\\x1b"
    assert os_scan.from_json(os_scan.to_json(scan)) == scan


@pytest.mark.parametrize("text", ["", "{}", "[]", '{"scanned_at": 1, "changes": [{"kind": "new", "name": "a"}]}'])
def test_damaged_result_is_unknown_and_not_empty(text):
    assert os_scan.parse(text) is None


@pytest.mark.parametrize(
    ("path", "is_customized"),
    [("/var/lib/unknown", False), ("/var/lib/docker", True), ("/var/snap/lxd", True), ("/etc/a", True)],
)
def test_unrecognized_state_below_var_lib_is_listed_but_does_not_stop_a_renewal(path, is_customized):
    scan = OsScan(0, (OsChange(OsChangeKind.FILE, path),))

    assert (scan.is_empty, scan.is_customized) == (False, is_customized)


@pytest.mark.skipif(not shutil.which("rsync"), reason="needs rsync")
@pytest.mark.parametrize("name", ["films", "Film [2020].mkv", "a\\b", "a\\[b]", "films ", "what?", "*", "a\nnotes"])
def test_only_the_large_entry_of_a_home_directory_is_skipped_whatever_its_name(image, name):
    image.write(f"/home/ubuntu/{name}/film", "x" * 100_000)
    image.write("/home/ubuntu/notes")
    image.write("/home/ubuntu/whats")

    too_large = select_home_files.find_too_large(str(image.root), entry_bytes=50_000, all_bytes=90_000)
    image.write("/excluded", select_home_files.to_rsync_patterns(too_large))
    subprocess.run(["rsync", "-a", "--from0", "--exclude-from=excluded", "home", "copy/"], cwd=image.root, check=True)

    assert too_large == [f"/home/ubuntu/{name}"]
    assert sorted(path.name for path in image.path("/copy/home/ubuntu").iterdir()) == ["notes", "whats"]


def test_all_of_home_is_left_out_if_its_small_entries_exceed_the_total(image):
    for number in range(4):
        image.write(f"/home/ubuntu/{number}", "x" * 30_000)

    assert select_home_files.find_too_large(str(image.root), entry_bytes=50_000, all_bytes=90_000) == ["/home"]


def test_mount_that_the_kubelet_created_is_traced_to_its_directory_on_the_os_disk():
    mountinfo = (
        "29 1 8:1 / / rw,relatime shared:1 - ext4 /dev/sda1 rw\n"
        "61 29 8:16 /var/lib/kubelet /var/lib/kubelet rw,relatime - ext4 /dev/sdb rw\n"
        "90 61 8:1 /srv/my\\040app/db /var/lib/kubelet/pods/1/volume-subpaths/a/b/0 rw shared:1 - ext4 /dev/sda1 rw\n"
    )

    assert record_pod_mounts.bind_mount_sources(mountinfo) == {
        "/var/lib/kubelet/pods/1/volume-subpaths/a/b/0": "/srv/my app/db"
    }


@pytest.fixture
def belongings(image, monkeypatch):
    """The directory on the data disk to which the program saves."""
    directory = image.path("/var/lib/homelab/data/belongings")
    directory.mkdir(parents=True)
    for name in ("RESULT_FILE", "ARCHIVE_FILE", "LEFT_OUT_FILE", "SETUP_FILES_FILE"):
        monkeypatch.setattr(scan_os_disk, name, str(image.path(getattr(scan_os_disk, name))))
    monkeypatch.setattr(os, "umask", lambda _mask: 0)
    return directory


def save_scan(ubuntu, belongings):
    scan_os_disk.main("save", json.dumps({"root": str(ubuntu.root), "time": 1_700_000_000}))
    return os_scan.parse((belongings / "scan.json").read_text())


def test_saved_scan_is_read_back_with_the_archive_of_its_files(ubuntu, belongings):
    ubuntu.write("/etc/cron.d/backup", "mine")
    (belongings / "left-out").write_text("/home/ann/films\n")

    scan = save_scan(ubuntu, belongings)

    assert [change.name for change in scan.changes] == ["/etc/cron.d/backup"]
    assert (scan.archived_files, scan.too_large) == (1, ("/home/ann/films",))
    with tarfile.open(belongings / "changes.tar.gz") as archive:
        assert archive.extractfile("etc/cron.d/backup").read() == b"mine"


def test_full_disk_leaves_no_outdated_archive_and_the_changes_are_still_listed(ubuntu, belongings, monkeypatch):
    def fail(*_):
        raise OSError(errno.ENOSPC, "No space left on device")

    ubuntu.write("/etc/cron.d/backup", "mine")
    (belongings / "changes.tar.gz").write_text("outdated")
    monkeypatch.setattr(scan_os_disk, "write_archive", fail)

    scan = save_scan(ubuntu, belongings)

    assert ([change.name for change in scan.changes], scan.archived_files) == (["/etc/cron.d/backup"], 0)
    assert {path.name for path in belongings.iterdir()} == {"scan.json", "setup-files.json"}


def test_marking_an_os_again_does_not_hide_the_users_changes(ubuntu, monkeypatch):
    monkeypatch.setattr(os, "umask", lambda _mask: 0)
    ubuntu.write("/etc/cron.d/backup", "mine")

    scan_os_disk.main("mark", json.dumps({"root": str(ubuntu.root)}))

    assert ubuntu.changes() == [("file", "/etc/cron.d/backup")]


@pytest.mark.parametrize("later_text", [None, "", "much longer"], ids=["deleted", "shrunk", "grown"])
def test_file_that_changes_during_the_scan_is_not_archived_in_part(tmp_path, later_text):
    file = tmp_path / "log"
    file.write_text("text")
    status = file.stat()
    if later_text is None:
        file.unlink()
    else:
        file.write_text(later_text)

    with tarfile.open(fileobj=io.BytesIO(), mode="w") as archive:
        assert not scan_os_disk.add_to_archive(archive, Disk(str(tmp_path)), "/log", status)
        assert archive.getnames() == []


def test_package_file_that_was_replaced_by_a_link_is_listed(ubuntu):
    ubuntu.path("/usr/bin/sudo").unlink()
    ubuntu.link("/usr/bin/sudo", "doas")

    assert ubuntu.changes() == [("file", "/usr/bin/sudo")]


@pytest.mark.parametrize(("installed_by_homelab", "listed"), [(True, []), (False, ["keepalived"])])
def test_keepalived_is_listed_only_if_the_user_has_installed_it(ubuntu, installed_by_homelab, listed):
    ubuntu.install("keepalived", "/usr/bin/keepalived")
    if installed_by_homelab:
        ubuntu.write(scan_os_disk.KEEPALIVED_FLAG)

    assert [name for kind, name in ubuntu.changes() if kind == "package"] == listed


@pytest.mark.parametrize(("output", "why"), [(b"", "cannot tell"), (b"0 -|/\n", "does not record")])
def test_os_of_unknown_age_is_not_reported_as_unchanged(image, monkeypatch, output, why):
    monkeypatch.setattr(subprocess, "run", lambda *_, **__: subprocess.CompletedProcess([], 0, output))

    with pytest.raises(OSError, match=why):
        image.changes()


def test_os_without_a_marker_or_an_image_time_counts_from_the_creation_of_its_file_system(image, monkeypatch):
    output = f"1700000000 2023-11-14 22:13:20|{image.root}/\n".encode()
    monkeypatch.setattr(subprocess, "run", lambda *_, **__: subprocess.CompletedProcess([], 0, output))

    assert image.scan().since == 1_700_000_000 + scan_os_disk.IMAGE_BUILD_S


def test_file_that_disappears_during_the_inventory_gets_an_empty_entry(tmp_path):
    file = tmp_path / "lock"
    file.touch()
    status = file.stat()
    file.unlink()

    assert Disk(str(tmp_path)).inventory_entry("/lock", status) == ""


@pytest.mark.parametrize(("zone", "listed"), [("Etc/UTC", []), ("Europe/Berlin", [("file", "/etc/localtime")])])
def test_new_link_to_a_time_zone_is_listed_unless_it_is_utc(ubuntu, zone, listed):
    ubuntu.link("/etc/localtime", f"/usr/share/zoneinfo/{zone}")

    assert ubuntu.changes() == listed


def test_file_that_the_next_os_gets_with_k3s_is_listed_only_if_it_has_changed_since(ubuntu, monkeypatch):
    policy = "/etc/audit.yaml"
    archive = str(ubuntu.path("/var/lib/homelab/data/system.tar"))
    ubuntu.path("/var/lib/homelab/data").mkdir()
    monkeypatch.setattr(scan_os_disk, "SYSTEM_FILES_ARCHIVE", archive)
    ubuntu.write(policy, "saved")
    ubuntu.write("/etc/rancher/k3s/config.yaml", f"kube-apiserver-arg: [audit-policy-file={policy}]")
    k3s_files.write_archive(archive, k3s_files.collect(k3s_files.Disk(str(ubuntu.root))))
    assert ubuntu.changes() == []

    ubuntu.write(policy, "edited later")

    assert ubuntu.changes() == [("file", policy)]


def test_only_the_edited_one_among_the_rewritten_files_of_a_package_is_listed(image):
    image.install("tools", "/usr/bin/same", "/usr/bin/edited")
    image.provision()

    image.write("/usr/bin/same")
    image.write("/usr/bin/edited", "mine")

    assert image.changes() == [("file", "/usr/bin/edited")]


def test_settings_and_units_that_a_package_took_with_it_are_not_listed(ubuntu):
    for path in ("/etc/crontab", "/lib/systemd/system/cron.service", f"{WANTS}/cron.service"):
        ubuntu.path(path).unlink()

    ubuntu.install("cron", "/etc/cron.d/e2scrub_all")

    assert ubuntu.changes() == []


def test_scan_without_changes_leaves_no_archive(ubuntu, belongings):
    scan = save_scan(ubuntu, belongings)

    assert (scan.changes, scan.archived_files) == ((), 0)
    assert {path.name for path in belongings.iterdir()} == {"scan.json", "setup-files.json"}


def test_program_reports_a_disk_that_it_cannot_scan_in_one_line(tmp_path, monkeypatch, capsys):
    monkeypatch.setattr(os, "umask", lambda _mask: 0)
    monkeypatch.setattr(sys, "argv", ["scan_os_disk.py", "print", json.dumps({"root": str(tmp_path)})])

    with pytest.raises(SystemExit, match=r"^cannot scan the OS disk: dpkg's database is missing$"):
        runpy.run_path(scan_os_disk.__file__, run_name="__main__")

    assert capsys.readouterr().out == ""


@pytest.mark.parametrize(("max_files", "is_archived"), [(2000, True), (1, False)], ids=["room", "only-the-users-file"])
def test_small_files_from_the_setup_are_archived_after_the_users_and_compared_with_the_next_os(
    image, belongings, monkeypatch, capsys, max_files, is_archived
):
    monkeypatch.setattr(scan_os_disk, "MAX_ARCHIVED_FILES", max_files)
    image.write("/etc/of-the-image")
    image.tick()
    image.write("/etc/machine-id")
    for path in ("/etc/password", "/etc/same.conf", "/opt/token", "/opt/edited", "/opt/deleted", "/etc/locale.gen"):
        image.write(path, "generated")
    image.write("/opt/download", "x" * (scan_os_disk.MAX_ARCHIVED_FILE_BYTES + 1))
    image.provision()
    image.write("/opt/edited", "mine")
    image.path("/opt/deleted").unlink()

    assert [change.name for change in save_scan(image, belongings).changes] == ["/opt/edited"]

    for path in ("/etc/of-the-image", "/etc/password", "/opt/download", "/etc/locale.gen"):
        image.write(path, "of the next OS")
    image.path("/opt/token").unlink()
    scan_os_disk.main("compare", json.dumps({"root": str(image.root)}))

    assert json.loads(capsys.readouterr().out) == {"/etc/password": is_archived, "/opt/token": is_archived}
    with tarfile.open(belongings / "changes.tar.gz") as archive:
        assert ("opt/edited" in archive.getnames(), "etc/password" in archive.getnames()) == (True, is_archived)

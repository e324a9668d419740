"""The program that saves the files which k3s references, run on a directory that stands for an OS disk."""

from __future__ import annotations

import errno
import io
import json
import os
import runpy
import sys
import tarfile
from pathlib import Path
from unittest.mock import Mock

import pytest
import yaml

from homelab.guest.files import k3s_files
from homelab.guest.files.k3s_files import CONFIG, REGISTRIES, Disk
from homelab.guest.storage.fstab import DATA_MOUNT
from homelab.guest.user_data.system_files import K3S_FILES
from homelab.planning.specification.data_disk import MOUNTED_DIRS

UNIT = "/etc/systemd/system/k3s.service"
DPKG_LIST = "/var/lib/dpkg/info/some.list"


@pytest.fixture
def root(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    data = tmp_path / "data"
    data.mkdir()
    monkeypatch.setattr(k3s_files, "DATA", str(data))
    monkeypatch.setattr(k3s_files, "ARCHIVE", str(data / "system.tar"))
    monkeypatch.setattr(k3s_files, "SELECTION", str(data / "selection.tar"))
    monkeypatch.setattr(k3s_files, "READ_ONLY_FILE", str(data / "read-only.json"))
    monkeypatch.setattr(k3s_files, "POD_MOUNTS_FILE", str(data / "written.json"))
    plant(tmp_path / "os", {UNIT: "[Service]\nExecStart=/usr/local/bin/k3s server\n", "/usr/local/bin/k3s": "binary"})
    return tmp_path / "os"


def plant(root: Path, files: dict[str, str]) -> None:
    """Create files; a text that starts with `-> ` makes a link."""
    for name, text in files.items():
        path = root / name.lstrip("/")
        path.parent.mkdir(parents=True, exist_ok=True)
        if text.startswith("-> "):
            path.symlink_to(text[3:])
        else:
            path.write_text(text)


def files_in(archive: str) -> set[str]:
    with tarfile.open(archive) as opened:
        return {member.name for member in opened if not member.isdir()} - {UNIT}


def saved(root: Path) -> set[str]:
    k3s_files.save(Disk(str(root)))
    return files_in(k3s_files.ARCHIVE)


def registry(path: str) -> dict[str, str]:
    return {REGISTRIES: yaml.safe_dump({"configs": {"nas": {"tls": {"ca_file": path}}}})}


PLACES = {
    "registries": registry,
    "config": lambda path: {CONFIG: yaml.safe_dump({"kube-apiserver-arg": [f"audit-policy-file={path}"]}, width=20)},
    "drop-in": lambda path: {f"{CONFIG}.d/a.yaml": yaml.safe_dump({"kubelet-arg+": f"config={path}"})},
    "flag": lambda path: {UNIT: f'ExecStart=/usr/local/bin/k3s \\\n server \\\n "--token-file" "{path}"\n'},
    "variable": lambda path: {UNIT: f'Environment="A=b" "SSL_CERT_FILE={path}"\n'},
    "environment-file": lambda path: {UNIT: f"EnvironmentFile=-{path}\n"},
}


@pytest.mark.parametrize("place", PLACES)
@pytest.mark.parametrize("path", ["/usr/local/share/ca-certificates/a.crt", "/var/x/it's my file", "/médias/a,b:c"])
def test_referenced_file_is_saved_wherever_it_lies(root: Path, place: str, path: str) -> None:
    plant(root, {**PLACES[place](path), path: "content", "/var/x/other": ""})

    assert saved(root) == {path}


def test_references_are_followed_through_other_files(root: Path) -> None:
    files = {
        "/etc/default/k3s": "K3S_CONFIG_FILE='/srv/k3s.yaml'",
        "/srv/k3s.yaml": "debug: true",
        "/srv/k3s.yaml.d/a.yml": "kube-apiserver-arg: [admission-control-config-file=/srv/admission.yaml]",
        "/srv/admission.yaml": "plugins: &loop [{path: more/pods.yaml}, *loop]",
        "/srv/more/pods.yaml": "",
    }
    plant(root, {**files, UNIT: "EnvironmentFile=-/etc/default/%N"})

    assert saved(root) == set(files)


def test_links_are_resolved_within_the_disk_and_saved_with_their_targets(root: Path) -> None:
    files = {"/opt/certs": "-> /var/certs", "/var/certs/ca.crt": "-> ../store/1.crt", "/var/store/1.crt": "content"}
    plant(root, {**files, **registry("/opt/certs/ca.crt")})

    assert saved(root) == set(files)


def test_link_into_run_is_saved_without_its_target(root: Path) -> None:
    plant(root, {CONFIG: "resolv-conf: /etc/dns", "/etc/dns": "-> /run/resolv.conf", "/run/resolv.conf": ""})

    assert saved(root) == {"/etc/dns"}


def test_syntax_error_does_not_hide_the_other_lines(root: Path) -> None:
    plant(root, {CONFIG: "token-file: /opt/token\nbroken: [\nkubelet-arg:\n- config=/opt/kubelet"})
    plant(root, {"/opt/token": "", "/opt/kubelet": ""})

    assert saved(root) == {"/opt/token", "/opt/kubelet"}


@pytest.mark.parametrize(
    "files",
    [
        {**registry("/etc/ssl/certs/ca-certificates.crt"), "/etc/ssl/certs/ca-certificates.crt": ""},
        {UNIT: "ExecStartPre=-/usr/sbin/modprobe a", "/usr/sbin/modprobe": "", DPKG_LIST: "/sbin/modprobe\n"},
        {**registry("/run/ca.crt"), "/run/ca.crt": ""},
        {**registry("/opt/loop"), "/opt/loop": "-> loop"},
        {**registry("/etc/rancher/ca.crt"), "/etc/rancher/ca.crt": ""},
        {**registry("/my nas/ca.crt"), "/my nas/ca.crt": "", "/etc/fstab": r"nas:/ /my\040nas nfs defaults"},
        {CONFIG: "log: /var/k3s.log\nkube-apiserver-arg: [audit-log-path=/var/k3s.log]", "/var/k3s.log": ""},
        {UNIT: "ExecStart=/usr/local/bin/k3s server --log /var/k3s.log", "/var/k3s.log": ""},
        {CONFIG: "# token-file: /opt/token", "/opt/token": ""},
    ],
    ids=["generated", "package", "run", "link-loop", "data-disk", "share", "logs", "log-flag", "comment"],
)
def test_file_is_not_saved(root: Path, files: dict[str, str]) -> None:
    plant(root, files)

    assert saved(root) == set()


def test_configuration_of_an_old_disk_is_read_from_the_data_disk(root: Path) -> None:
    data = k3s_files.DATA
    plant(Path(data), registry("/opt/current.crt"))
    plant(root, {**registry("/opt/hidden.crt"), "/opt/current.crt": "", "/opt/hidden.crt": ""})
    plant(root, {"/etc/fstab": f"{data}/etc/rancher /etc/rancher none bind,nofail 0 0"})

    assert saved(root) == {"/opt/current.crt"}


def test_credentials_keep_their_modes_and_can_be_restored_first(root: Path, tmp_path: Path) -> None:
    plant(root, {"/etc/fstab": r"//nas/a /mnt cifs ro,credentials=/keys/my\040nas,nofail", "/keys/my nas": "secret"})
    (root / "keys").chmod(0o700)
    (root / "keys/my nas").chmod(0o640)
    saved(root)

    k3s_files.select(Disk(str(tmp_path / "new")), "credentials")

    with tarfile.open(k3s_files.SELECTION) as archive:
        assert {member.name: member.mode for member in archive} == {"/keys": 0o700, "/keys/my nas": 0o640}


def test_archive_of_an_earlier_version_does_not_overwrite_files_of_the_new_os(root: Path) -> None:
    names = ["/etc/audit.yaml", "/etc/ssl/certs/ca-certificates.crt", "/etc/owned.conf", "/srv/nas/ca.crt"]
    with tarfile.open(k3s_files.ARCHIVE, "w", format=tarfile.GNU_FORMAT) as archive:
        for name in names:
            archive.addfile(tarfile.TarInfo(name), io.BytesIO())
    plant(root, {DPKG_LIST: "/etc/owned.conf\n", "/etc/fstab": "nas:/ /srv/nas nfs defaults"})

    k3s_files.select(Disk(str(root)), "all")

    assert files_in(k3s_files.SELECTION) == {"/etc/audit.yaml"}


def test_os_on_which_k3s_did_not_run_last_leaves_the_archive_alone(root: Path) -> None:
    plant(root, {**registry("/opt/ca.crt"), "/opt/ca.crt": "", "/var/lib/homelab/system-id": "old"})
    saved(root)
    plant(Path(k3s_files.DATA), {"system-id": "new"})
    (root / "opt/ca.crt").unlink()

    assert saved(root) == {"/opt/ca.crt"}


def test_deleted_unit_stays_in_the_archive(root: Path) -> None:
    saved(root)
    (root / UNIT.lstrip("/")).unlink()

    saved(root)

    assert UNIT in k3s_files.read_archive(k3s_files.ARCHIVE)


def test_files_for_guests_know_the_layout_of_the_data_disk() -> None:
    assert k3s_files.DATA == DATA_MOUNT
    assert set(MOUNTED_DIRS) <= set(k3s_files.PRESERVED_ELSEWHERE)
    assert f"RequiresMountsFor={DATA_MOUNT} {' '.join(MOUNTED_DIRS)}\n" in K3S_FILES[f"{UNIT}.d/homelab-data.conf"]


@pytest.mark.skipif(not Path("/dev/full").exists(), reason="needs a device that is always full")
def test_full_disk_keeps_the_old_archive_and_no_partial_one(tmp_path: Path) -> None:
    archive = tmp_path / "system.tar"
    archive.write_bytes(b"old")
    (tmp_path / "system.tar.new").symlink_to("/dev/full")

    with pytest.raises(OSError, match="No space"):
        k3s_files.write_archive(str(archive), {})

    assert (list(tmp_path.iterdir()), archive.read_bytes()) == ([archive], b"old")


K3S = "/var/lib/rancher/k3s"
PROVIDERS = "providers: [{name: ecr}]"


def pod(*paths: str) -> str:
    return yaml.safe_dump({"spec": {"volumes": [{"hostPath": {"path": path}} for path in paths]}})


@pytest.mark.parametrize(
    ("on_data_disk", "on_os_disk"),
    [
        ({f"{K3S}/agent/pod-manifests/vip.yaml": pod("/etc/vip.conf")}, {"/etc/vip.conf": ""}),
        ({f"{K3S}/agent/etc/containerd/config.toml.tmpl": 'BinaryName = "/opt/runsc"'}, {"/opt/runsc": ""}),
        ({f"{K3S}/agent/etc/containerd/certs.d/nas/hosts.toml": "ca = '/opt/ca.crt'"}, {"/opt/ca.crt": ""}),
        ({f"{K3S}/agent/etc/kubelet.conf.d/50-dns.conf": "resolvConf: /etc/dns"}, {"/etc/dns": ""}),
        ({f"{K3S}/server/manifests/app.yaml": "-> /opt/app.yaml"}, {"/opt/app.yaml": ""}),
        ({CONFIG: "kubelet-arg: [pod-manifest-path=/etc/pods]"}, {"/etc/pods/a.yaml": pod("/opt/a"), "/opt/a": ""}),
        ({CONFIG: "kubelet-arg: config-dir=/etc/kubelet/"}, {"/etc/kubelet/a/b.conf": "x: /opt/a", "/opt/a": ""}),
        (
            {CONFIG: "image-credential-provider-bin-dir: /opt", k3s_files.CREDENTIAL_PROVIDERS_CONFIG: PROVIDERS},
            {"/opt/ecr": ""},
        ),
        (
            {CONFIG: "kubelet-arg: [image-credential-provider-bin-dir=/opt, image-credential-provider-config=/etc/p]"},
            {"/etc/p": PROVIDERS, "/opt/ecr": ""},
        ),
    ],
    ids=["pod", "template", "hosts", "kubelet", "link", "pod-dir", "kubelet-dir", "provider", "provider-arg"],
)
def test_file_is_saved_if_k3s_finds_it_or_its_reference_by_location(
    root: Path, on_data_disk: dict[str, str], on_os_disk: dict[str, str]
) -> None:
    fstab = "".join(f"{k3s_files.DATA}{path} {path} none bind 0 0\n" for path in MOUNTED_DIRS)
    for mount_point in MOUNTED_DIRS:
        (root / mount_point.lstrip("/")).mkdir(parents=True)
    plant(Path(k3s_files.DATA), on_data_disk)
    plant(root, {**on_os_disk, "/etc/fstab": fstab, "/opt/other": ""})

    assert saved(root) == set(on_os_disk)


def test_directories_and_dns_settings_of_static_pods_and_files_of_generated_configuration_stay(root: Path) -> None:
    plant(root, {f"{K3S}/agent/pod-manifests/a.yaml": pod("/srv/data", "/etc/resolv.conf"), "/etc/resolv.conf": ""})
    plant(root, {f"{K3S}/agent/etc/containerd/config.toml": 'BinaryName = "/srv/data/runc"', "/srv/data/runc": ""})

    assert saved(root) == set()
    assert "/srv/data" not in k3s_files.read_archive(k3s_files.ARCHIVE)


@pytest.mark.parametrize("arguments", ["--token-file=/opt/token --debug", "--token-file /opt/token --node-label it's"])
def test_flag_is_found_after_an_equals_sign_and_despite_an_open_quote(root: Path, arguments: str) -> None:
    plant(root, {UNIT: f"ExecStart=/usr/local/bin/k3s server {arguments}\n", "/opt/token": ""})

    assert saved(root) == {"/opt/token"}


def test_share_that_is_commented_out_does_not_hide_the_files_at_its_mount_point(root: Path) -> None:
    plant(root, {**registry("/nas/ca.crt"), "/nas/ca.crt": "", "/etc/fstab": "\n#nas:/ /nas nfs defaults\n"})

    assert saved(root) == {"/nas/ca.crt"}


def test_unreadable_disk_is_not_taken_for_a_missing_file(root: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def fail(_path: str) -> str:
        raise OSError(errno.EIO, "Input/output error")

    disk = Disk(str(root))
    monkeypatch.setattr(disk, "locate", fail)

    with pytest.raises(OSError, match="Input/output error"):
        disk.status("/opt/token")


def test_full_disk_keeps_the_last_archive_and_no_partial_file(root: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def open_on_full_disk(path: str, mode: str) -> object:
        if mode == "wb":
            Path(path).touch()
            raise OSError(errno.ENOSPC, "No space left on device")
        return Path(path).open(mode)

    plant(root, {**registry("/opt/old.crt"), "/opt/old.crt": "", "/opt/new.crt": ""})
    saved(root)
    plant(root, registry("/opt/new.crt"))
    monkeypatch.setattr(k3s_files, "open", open_on_full_disk, raising=False)

    with pytest.raises(OSError, match="No space"):
        saved(root)

    assert files_in(k3s_files.ARCHIVE) == {"/opt/old.crt"}
    assert [path.name for path in Path(k3s_files.DATA).iterdir()] == ["system.tar"]


@pytest.fixture
def umasks(root: Path, monkeypatch: pytest.MonkeyPatch) -> list[int]:
    """Make `root` the running OS of the program, and record the umasks that it sets."""
    masks: list[int] = []
    monkeypatch.setattr(os, "umask", masks.append)
    monkeypatch.setattr(k3s_files, "Disk", lambda path: Disk(str(root) if path == "/" else path))
    return masks


def test_host_keys_are_saved_privately_and_can_be_selected_alone(root: Path, umasks: list[int]) -> None:
    key = "/etc/ssh/ssh_host_ed25519_key"
    plant(root, {**registry("/opt/ca.crt"), "/opt/ca.crt": "", key: "secret"})

    k3s_files.main(["save"])
    k3s_files.main(["select", "host-keys"])

    assert files_in(k3s_files.ARCHIVE) == {"/opt/ca.crt", key}
    assert files_in(k3s_files.SELECTION) == {key}
    assert umasks == [0o077, 0o077]


@pytest.mark.usefixtures("umasks")
def test_files_are_saved_from_an_old_os_that_is_mounted_elsewhere(tmp_path: Path) -> None:
    plant(tmp_path / "old", {UNIT: "", **registry("/opt/old.crt"), "/opt/old.crt": ""})

    k3s_files.main(["save", str(tmp_path / "old")])

    assert files_in(k3s_files.ARCHIVE) == {"/opt/old.crt"}


@pytest.mark.usefixtures("umasks")
@pytest.mark.parametrize("arguments", [[], ["select"], ["select", "host-key"], ["restore"]])
def test_unknown_arguments_fail_and_write_nothing(arguments: list[str]) -> None:
    with pytest.raises(SystemExit, match="usage"):
        k3s_files.main(arguments)

    assert not list(Path(k3s_files.DATA).iterdir())


def test_static_pod_that_is_named_as_a_single_file_is_saved_with_what_it_mounts(root: Path) -> None:
    files = {"/etc/pod.yaml": pod("/opt/a"), "/opt/a": ""}
    plant(root, {**files, CONFIG: "kubelet-arg: [pod-manifest-path=/etc/pod.yaml]"})

    assert saved(root) == set(files)


def test_line_of_plain_text_does_not_hide_the_settings(root: Path) -> None:
    plant(root, {CONFIG: "my settings\ntoken-file: /opt/token\n", "/opt/token": ""})

    assert saved(root) == {"/opt/token"}


def test_mounts_of_the_image_and_swap_do_not_count_as_other_disks(root: Path) -> None:
    fstab = "LABEL=rootfs / ext4 defaults\nLABEL=BOOT /boot ext4 defaults\n/swap.img none swap sw\n"
    plant(root, {**registry("/boot/ca.crt"), "/boot/ca.crt": "", "/etc/fstab": fstab})

    assert saved(root) == {"/boot/ca.crt"}


def test_pipe_and_huge_file_are_left_out(root: Path) -> None:
    plant(root, {CONFIG: "a: /opt/pipe\nb: /opt/huge\nc: /opt/token", "/opt/huge": "", "/opt/token": ""})
    os.mkfifo(root / "opt/pipe")
    os.truncate(root / "opt/huge", k3s_files.MAX_FILE_BYTES + 1)

    assert saved(root) == {"/opt/token"}


def test_directory_that_the_new_os_has_is_not_extracted_again(root: Path, tmp_path: Path) -> None:
    plant(root, {**registry("/home/ann/certs/ca.crt"), "/home/ann/certs/ca.crt": ""})
    saved(root)
    (tmp_path / "new/home/ann").mkdir(parents=True)

    k3s_files.select(Disk(str(tmp_path / "new")), "all")

    in_home = {path for path in k3s_files.read_archive(k3s_files.SELECTION) if path.startswith("/home")}
    assert in_home == {"/home/ann/certs", "/home/ann/certs/ca.crt"}


def test_hard_link_in_an_earlier_archive_is_restored_without_its_target(root: Path) -> None:
    original = tarfile.TarInfo("/etc/owned.crt")
    original.size = 7
    link = tarfile.TarInfo("/opt/ca.crt")
    link.type = tarfile.LNKTYPE
    link.linkname = original.name
    with tarfile.open(k3s_files.ARCHIVE, "w", format=tarfile.GNU_FORMAT) as archive:
        archive.addfile(original, io.BytesIO(b"content"))
        archive.addfile(link)
    plant(root, {DPKG_LIST: "/etc/owned.crt\n"})

    k3s_files.select(Disk(str(root)), "all")

    selected = k3s_files.read_archive(k3s_files.SELECTION)
    assert {path: content for path, (_, content) in selected.items()} == {"/opt/ca.crt": b"content"}


def test_archive_that_cannot_be_created_fails_with_the_original_error(tmp_path: Path) -> None:
    with pytest.raises(FileNotFoundError) as failed:
        k3s_files.write_archive(str(tmp_path / "unmounted/system.tar"), {})

    assert failed.value.__context__ is None


@pytest.mark.usefixtures("umasks")
def test_program_reports_a_damaged_disk_in_one_line(root: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    plant(root, {"/etc/fstab": ""})
    monkeypatch.setattr(sys, "argv", ["k3s_files.py", "save", str(root)])
    damaged = {"open": Mock(side_effect=OSError(errno.EIO, "Input/output error"))}

    with pytest.raises(SystemExit, match=r"^cannot copy the files that k3s needs: .*Input/output error$"):
        runpy.run_path(k3s_files.__file__, damaged, "__main__")


@pytest.mark.parametrize(
    ("files", "path"),
    [
        ({k3s_files.BINARY: "binary"}, k3s_files.BINARY),
        ({k3s_files.BINARY: "-> /opt/now/k3s", "/opt/now": "-> v1", "/opt/v1/k3s": "binary"}, "/opt/v1/k3s"),
        ({k3s_files.BINARY: "-> /opt/gone"}, k3s_files.BINARY),
    ],
    ids=["file", "links", "dangling"],
)
def test_binary_of_a_mounted_os_is_found_on_its_own_disk(tmp_path, monkeypatch, capsys, files, path):
    monkeypatch.setattr(os, "umask", lambda _: 0)
    plant(tmp_path, files)

    k3s_files.main(["binary", str(tmp_path)])

    assert capsys.readouterr().out == f"{tmp_path}{path}\n"


# --- what pods only read ----------------------------------------------------------------------------------------------


def mount_in_pods(*read_only: str, written: tuple[str, ...] = ()) -> None:
    Path(k3s_files.READ_ONLY_FILE).write_text(json.dumps(read_only))
    Path(k3s_files.POD_MOUNTS_FILE).write_text(json.dumps(written))


@pytest.mark.parametrize(
    ("mounted", "files", "expected"),
    [
        ("/srv/a.conf", {"/srv/a.conf": "", "/srv/other": ""}, {"/srv/a.conf"}),
        ("/srv", {"/srv/a": "", "/srv/b/c": "", "/srv/d": "-> /opt/e", "/opt/e": ""}, {"/srv/a", "/srv/b/c", "/srv/d"}),
        ("/srv/live.pem", {"/srv/live.pem": "-> all/1.pem", "/srv/all/1.pem": ""}, {"/srv/live.pem", "/srv/all/1.pem"}),
        ("/srv", {"/srv/a": "", "/srv/written/db": ""}, {"/srv/a"}),
        ("/srv/written", {"/srv/written/db": ""}, set()),
        ("/srv/written", {"/srv/written": "a file that no pod writes to any more"}, {"/srv/written"}),
        ("/mnt", {"/mnt/a": "", "/mnt/nas/b": "", "/etc/fstab": "nas:/ /mnt/nas nfs ro"}, {"/mnt/a"}),
        ("/mnt/nas/b", {"/mnt/nas/b": "", "/etc/fstab": "nas:/ /mnt/nas nfs ro"}, set()),
        ("/opt", {"/opt/a": "", "/opt/cni/bin/flannel": ""}, {"/opt/a"}),
        ("/etc/apt", {"/etc/apt/own.list": "", DPKG_LIST: "/etc/apt\n"}, set()),
        ("/var/log/syslog", {"/var/log/syslog": ""}, set()),
        ("/home/me", {"/home/me/.bashrc": ""}, set()),
        ("/home/me/.ssh/authorized_keys", {"/home/me/.ssh/authorized_keys": ""}, set()),
        ("/srv/missing", {}, set()),
    ],
)
def test_what_pods_only_read_is_saved_unless_it_belongs_elsewhere(
    root: Path, mounted: str, files: dict[str, str], expected: set[str]
) -> None:
    plant(root, files)
    mount_in_pods(mounted, written=("/srv/written",))

    assert saved(root) == expected


def test_directory_that_is_too_large_is_left_out_whole(root: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(k3s_files, "MAX_READ_ONLY_BYTES", 3 * k3s_files.BLOCK_BYTES)
    plant(root, dict.fromkeys(("/small/a", "/small/b", "/large/a", "/large/b", "/large/c"), ""))
    mount_in_pods("/small", "/large")

    assert saved(root) == {"/small/a", "/small/b"}


def test_damaged_list_of_pod_mounts_does_not_keep_the_files_of_k3s_from_being_saved(root: Path) -> None:
    plant(root, {**registry("/opt/ca.crt"), "/opt/ca.crt": ""})
    Path(k3s_files.READ_ONLY_FILE).write_text('["/srv')

    assert saved(root) == {"/opt/ca.crt"}


@pytest.mark.parametrize(
    ("has_run", "age_s", "is_replaced"), [(True, -60, False), (True, 60, True), (False, -60, True)]
)
def test_copy_does_not_replace_a_later_edit_on_an_os_that_returns(
    root: Path, has_run: bool, age_s: int, is_replaced: bool
) -> None:
    plant(root, {"/srv/a.conf": "", **({"/var/lib/homelab/system-id": "1"} if has_run else {})})
    mount_in_pods("/srv/a.conf")
    saved(root)
    edited_at = (root / "srv/a.conf").stat().st_mtime - age_s
    os.utime(root / "srv/a.conf", (edited_at, edited_at))

    k3s_files.select(Disk(str(root)), "all")

    assert ("/srv/a.conf" in files_in(k3s_files.SELECTION)) is is_replaced

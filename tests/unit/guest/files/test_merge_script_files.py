"""The merge of a setup script's files with the user's data, run on a directory that stands for a VM."""

from __future__ import annotations

import errno
import hashlib
import itertools
import json
import os
import shutil
import subprocess
import sys
import tarfile
from collections.abc import Mapping
from pathlib import Path

import pytest

from homelab.errors import Misunderstood
from homelab.guest.files import k3s_files
from homelab.guest.files import merge_script_files as program
from homelab.guest.files.merge_script_files import DATA_DISK, DATA_ID, K3S_CONFIG, SCRIPT_FILES_DIR, Files, Merge
from homelab.guest.storage import fstab
from homelab.guest.user_data import script_files
from homelab.guest.user_data.save import USER_DATA_DIR
from support.fake_shell import FakeShell, done

REGISTRIES = "/etc/rancher/k3s/registries.yaml"
ADDED = "/etc/rancher/k3s/more/added.yaml"
NOTES = "/home/ubuntu/notes"
OLD, NEW, EDITED, SECRET = "old 644 0:0", "new 644 0:0", "mine 644 0:0", "old 600 0:0"


def record(digest: str, files: dict[str, str]) -> Merge:
    return Merge(digest=digest, files=files, fstab_entries={}, installed={}, kept=[])


@pytest.mark.parametrize(
    ("path", "saved", "earlier_script", "earlier_file", "does_script_win"),
    [
        (NOTES, "", "v2", OLD, True),
        (NOTES, OLD, "v1", OLD, True),
        (NOTES, OLD, "v2", OLD, False),
        (NOTES, EDITED, "v1", OLD, False),
        (NOTES, "old 755 0:0", "v1", OLD, False),
        (REGISTRIES, EDITED, "", "", False),
        (REGISTRIES, SECRET, "v1", SECRET, True),
        (NOTES, SECRET, "v1", SECRET, False),
        ("/opt/app", OLD, "v1", OLD, False),
        ("/opt/app/key", SECRET, "v1", SECRET, False),
        ("/var/lib/rancher/k3s/storage/pvc/key", SECRET, "v1", SECRET, False),
        ("/var/lib/rancher/k3s/server/tls/server-ca.crt", OLD, "v1", OLD, False),
        # A VM from version 1.8.1
        (REGISTRIES, EDITED, None, "", True),
        ("/etc/systemd/system/k3s.service.d/proxy.conf", EDITED, None, "", True),
        (REGISTRIES, program.NOT_A_FILE, None, "", False),
        (NOTES, EDITED, None, "", False),
        ("/opt/app/settings", EDITED, None, "", False),
        ("/var/lib/rancher/k3s/storage/pvc/settings", EDITED, None, "", False),
        ("/etc/rancher/node/password", OLD, None, "", False),
    ],
)
def test_which_version_wins(
    path: str, saved: str, earlier_script: str | None, earlier_file: str, does_script_win: bool
) -> None:
    previous = None if earlier_script is None else record(earlier_script, {path: earlier_file})

    wins = program.find_script_wins({path: saved}, {path: NEW}, "v2", previous, ["/opt/app"])

    assert wins == [path] * does_script_win


def test_public_half_of_a_key_stays_with_the_private_one() -> None:
    saved = {"/home/a/id": SECRET, "/home/a/id.pub": OLD, "/home/a/config": OLD, "/home/b/ca.crt": OLD}

    wins = program.find_script_wins(saved, dict.fromkeys(saved, NEW), "v2", record("v1", saved), [])

    assert wins == ["/home/a/config", "/home/b/ca.crt"]


class Killed(BaseException):
    pass


class Vm(Files):
    """Has one OS at a time. Moving the data disk and /etc/rancher into that OS stands for mounting them."""

    def __init__(self, directory: Path) -> None:
        super().__init__(str(directory.resolve() / "none"))
        self.make_directory(f"{DATA_DISK}/rancher")
        self.moves_left = -1
        self._ids = map(str, itertools.count())

    def flush(self, _path: str) -> None:
        pass

    def move(self, source: str, target: str) -> None:
        self.moves_left -= 1
        if self.moves_left == 0:
            raise Killed
        super().move(source, target)

    def boot(self, name: str) -> None:
        if not self.status(f"{DATA_DISK}/rancher"):
            self.move("/etc/rancher", f"{DATA_DISK}/rancher")
        data_disk = self.root + DATA_DISK
        self.root = str(Path(self.root).with_name(name))
        self.make_directory(program.SETUP_DIR)
        shutil.move(data_disk, self.root + DATA_DISK)

    def run_script(self, digest: str, files: Mapping[str, str]) -> bool:
        program.before_script(self, digest)
        for path, text in files.items():
            self.write(path, text)
        return program.after_script(self)

    def take_over(self, *, is_accepted: bool = True) -> dict[str, object]:
        program.set_aside(self, ["/etc/rancher"], [])
        if self.status(f"{DATA_DISK}/rancher"):
            shutil.rmtree(f"{self.root}/etc/rancher", ignore_errors=True)
            self.move(f"{DATA_DISK}/rancher", "/etc/rancher")
        for path, (_, content) in k3s_files.read_archive(self.root + k3s_files.ARCHIVE).items():
            self.write(path, content.decode())
        result = program.merge(self, [], {})
        self.write(program.SYSTEM_ID, next(self._ids))
        self.copy(program.SYSTEM_ID, DATA_ID)
        if is_accepted:
            self.copy(program.HISTORY_FILE, program.SAVED_HISTORY_FILE)
        return result

    def rebuild(self, name: str, digest: str, files: Mapping[str, str]) -> dict[str, object]:
        self.boot(name)
        if digest:
            self.run_script(digest, files)
        return self.take_over()

    def return_to(self, name: str) -> tuple[str, str]:
        self.boot(name)
        self.take_over()
        return self.read(REGISTRIES), self.read(ADDED)


@pytest.fixture
def vm(tmp_path: Path) -> Vm:
    vm = Vm(tmp_path)
    vm.rebuild("a", "v1", {REGISTRIES: "one"})
    return vm


def test_each_os_gets_its_own_versions_back_but_no_edit_is_reverted(vm: Vm) -> None:
    result = vm.rebuild("b", "v2", {REGISTRIES: "two", ADDED: "two"})
    assert vm.read(result["replaced"][REGISTRIES]) == "one"
    vm.rebuild("c", "v3", {REGISTRIES: "three"})

    assert [vm.return_to(name) for name in "acb"] == [("one", ""), ("three", "two"), ("two", "two")]
    vm.write(ADDED, "mine")
    assert vm.return_to("a") == ("one", "mine")


def test_generated_file_stays_until_the_script_changes_even_after_a_skipped_script(vm: Vm) -> None:
    result = vm.rebuild("b", "v1", {REGISTRIES: "generated again"})
    assert (vm.read(REGISTRIES), vm.read(result["kept"][REGISTRIES])) == ("one", "generated again")

    vm.rebuild("c", "", {})
    vm.rebuild("d", "v2", {REGISTRIES: "two"})

    assert vm.read(REGISTRIES) == "two"


def test_version_that_the_user_has_put_back_stays(vm: Vm) -> None:
    vm.rebuild("b", "v2", {REGISTRIES: "two"})
    vm.write(REGISTRIES, "one")

    vm.rebuild("c", "v2", {REGISTRIES: "two"})

    assert vm.read(REGISTRIES) == "one"


def test_next_rebuild_reverts_a_failed_merge_if_the_old_os_never_booted_again(vm: Vm) -> None:
    vm.boot("b")
    vm.run_script("v2", {REGISTRIES: "broken", ADDED: "broken"})
    vm.take_over(is_accepted=False)

    vm.rebuild("c", "", {})

    assert (vm.read(REGISTRIES), vm.read(ADDED)) == ("one", "")


@pytest.mark.parametrize(("next_os", "expected"), [("a", ("one", "")), ("b", ("two", "two"))])
def test_merge_that_is_killed_at_any_write_can_be_finished_or_rolled_back(
    tmp_path: Path, next_os: str, expected: tuple[str, str]
) -> None:
    for moves in itertools.count(1):
        vm = Vm(tmp_path / str(moves))
        vm.rebuild("a", "v1", {REGISTRIES: "one"})
        old_id = vm.read(DATA_ID)
        vm.boot("b")
        vm.run_script("v2", {REGISTRIES: "two", ADDED: "two"})
        vm.moves_left = moves
        try:
            vm.take_over()
            break
        except Killed:
            if next_os == "a":
                vm.boot("a")
        if next_os == "a" and vm.read(DATA_ID) == old_id:  # k3s starts at boot, without homelab
            vm.move(f"{DATA_DISK}/rancher", "/etc/rancher")
        else:
            vm.take_over()
        assert (vm.read(REGISTRIES), vm.read(ADDED)) == expected, moves
    assert moves > 10


def test_changed_script_updates_a_file_that_k3s_references_outside_its_directories(vm: Vm) -> None:
    policy = "/etc/audit.yaml"
    vm.rebuild("b", "v2", {policy: "two"})
    member = tarfile.TarInfo(policy)
    member.size = 3
    k3s_files.write_archive(vm.root + k3s_files.ARCHIVE, {policy: (member, b"two")})

    vm.rebuild("c", "v3", {policy: "three"})

    assert vm.read(policy) == "three"


def test_links_modes_and_empty_directories_reach_the_data_disk(vm: Vm) -> None:
    vm.boot("b")
    odd_name = "/etc/rancher/it's a\nCafé"
    vm.run_script("v2", {odd_name: "text"})
    root = Path(vm.root)
    (root / odd_name[1:]).chmod(0o751)
    (root / "etc/rancher/empty").mkdir(0o700)
    (root / "etc/rancher/link").symlink_to("/nowhere")

    vm.take_over()

    assert [vm.status(path).st_mode & 0o777 for path in (odd_name, "/etc/rancher/empty")] == [0o751, 0o700]
    assert os.fspath((root / "etc/rancher/link").readlink()) == "/nowhere"


@pytest.mark.parametrize("obstacle", ["link", "file"])
def test_nothing_is_written_through_a_saved_link_or_over_a_saved_file(vm: Vm, tmp_path: Path, obstacle: str) -> None:
    directory = Path(vm.root + ADDED).parent
    directory.symlink_to(tmp_path) if obstacle == "link" else directory.touch()

    result = vm.rebuild("b", "v2", {ADDED: "two"})

    assert (result["kept"], vm.read(ADDED)) == ({ADDED: SCRIPT_FILES_DIR + ADDED}, "")


@pytest.mark.parametrize("restored_by_1_8_1", ["", "token: secret"])
def test_config_of_the_script_is_never_used(vm: Vm, restored_by_1_8_1: str) -> None:
    vm.boot("b")
    if restored_by_1_8_1:
        vm.write(K3S_CONFIG, restored_by_1_8_1)

    assert vm.run_script("v2", {K3S_CONFIG: "disable: traefik"})

    assert (vm.read(K3S_CONFIG), vm.read(program.K3S_CONFIG_OF_SCRIPT)) == (restored_by_1_8_1, "disable: traefik")


def test_file_that_a_backup_replaces_is_kept_if_it_differs(vm: Vm) -> None:
    vm.rebuild("b", "v2", {"/etc/same": "saved", "/etc/other": "script"})
    checksums = dict.fromkeys(("/etc/same", "/etc/other", "/etc/unknown"), hashlib.sha256(b"saved").hexdigest())

    kept = program.keep_differing(vm, checksums)["kept"]

    assert {path: vm.read(copy) for path, copy in kept.items()} == {"/etc/other": "script"}


def test_program_knows_the_layout_of_the_data_disk() -> None:
    assert (program.SYSTEM_ID, DATA_ID, program.USER_DATA_DIR) == (fstab.SYSTEM_ID, fstab.DATA_ID, USER_DATA_DIR)
    assert program.MAX_REFERENCED_FILE_BYTES == k3s_files.MAX_FILE_BYTES


def fill_disk(files: Files, monkeypatch: pytest.MonkeyPatch) -> None:
    """Make every write to the directory of the merges fail after its file has been created."""

    def open_on_full_disk(path: str, mode: str) -> object:
        if mode == "wb" and path.startswith(files.root + program.MERGES_DIR):
            Path(path).touch()
            raise OSError(errno.ENOSPC, "No space left on device")
        return Path(path).open(mode)

    monkeypatch.setattr(program, "open", open_on_full_disk, raising=False)


def test_copy_to_a_full_disk_keeps_the_target_and_no_partial_file(vm: Vm, monkeypatch: pytest.MonkeyPatch) -> None:
    target = f"{program.MERGES_DIR}/kept/file"
    vm.write(target, "mine")
    fill_disk(vm, monkeypatch)

    with pytest.raises(OSError, match="No space"):
        vm.copy(REGISTRIES, target)

    assert vm.read(target) == "mine"
    assert vm.names(f"{program.MERGES_DIR}/kept") == ["file"]


def test_full_disk_allows_a_rollback_but_no_replacement_of_the_users_file(
    vm: Vm, monkeypatch: pytest.MonkeyPatch
) -> None:
    vm.rebuild("b", "v2", {REGISTRIES: "two"})
    name = vm.read_json(program.HISTORY_FILE)[-1]
    fill_disk(vm, monkeypatch)

    program.switch_files(vm, name, "script", "saved")
    assert vm.read(REGISTRIES) == "one"

    with pytest.raises(OSError, match="No space"):
        program.switch_files(vm, name, "saved", "script")
    assert vm.read(REGISTRIES) == "one"


@pytest.mark.parametrize(
    ("name", "backup", "text", "is_kept"),
    [
        ("notes", "notes.homelab-1", "known", False),
        ("notes", "notes.homelab-1", "edited", True),
        ("notes", "notes.bak", "known", True),
        (".bashrc", ".bashrc.homelab-1", "known", True),
    ],
)
def test_backup_in_home_is_deleted_only_if_the_merge_keeps_that_version(
    tmp_path: Path, name: str, backup: str, text: str, is_kept: bool
) -> None:
    vm = Vm(tmp_path)
    path = f"/home/ann/{name}"
    vm.write(path, "known")
    vm.write(f"/home/ann/{backup}", text)

    program.remove_redundant_backups(vm, path, [vm.fingerprint(path)])

    assert vm.names("/home/ann") == [name, *[backup] * is_kept]


def test_write_that_cannot_be_flushed_does_not_replace_the_file(vm: Vm, monkeypatch: pytest.MonkeyPatch) -> None:
    failure = subprocess.CompletedProcess([], 1, b"", b"sync: Input/output error\n")
    monkeypatch.setattr(subprocess, "run", lambda *_, **__: failure)

    with pytest.raises(OSError, match="Input/output error"):
        Files(vm.root).write(REGISTRIES, "two")

    assert vm.read(REGISTRIES) == "one"


def test_action_prints_its_result_as_json_or_fails_with_the_reason(
    vm: Vm, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(os, "umask", lambda _mask: 0)
    monkeypatch.setattr(program, "Files", lambda: vm)
    monkeypatch.setattr(sys, "argv", ["-", "keep-differing"])
    arguments = json.dumps({"checksums": {REGISTRIES: hashlib.sha256(b"from the backup").hexdigest()}})

    program.main(arguments)
    assert vm.read(json.loads(capsys.readouterr().out)["kept"][REGISTRIES]) == "one"

    shutil.rmtree(vm.root + SCRIPT_FILES_DIR)
    vm.write(SCRIPT_FILES_DIR, "in the way")
    with pytest.raises(SystemExit, match="Not a directory"):
        program.main(arguments)
    assert capsys.readouterr().out == ""


def test_write_is_flushed_before_and_after_it_replaces_the_file(vm: Vm, monkeypatch: pytest.MonkeyPatch) -> None:
    texts_at_sync = []

    def sync(command: list[str], **_: object) -> subprocess.CompletedProcess[bytes]:
        texts_at_sync.append(vm.read(REGISTRIES))
        return subprocess.CompletedProcess(command, 0)

    monkeypatch.setattr(subprocess, "run", sync)

    Files(vm.root).write(REGISTRIES, "two")

    assert texts_at_sync == ["one", "two"]


def test_config_of_an_interrupted_script_is_not_taken_for_the_original(vm: Vm) -> None:
    vm.boot("b")
    program.before_script(vm, "v2")
    vm.write(K3S_CONFIG, "disable: traefik")

    assert vm.run_script("v2", {})

    assert vm.status(K3S_CONFIG) is None


def test_file_of_the_image_that_the_script_has_edited_stays_in_place_when_it_is_set_aside(vm: Vm) -> None:
    policy = "/etc/audit.yaml"
    vm.boot("b")
    k3s_files.write_archive(vm.root + k3s_files.ARCHIVE, {policy: (tarfile.TarInfo(policy), b"")})
    vm.write(policy, "image")
    created_at = vm.status(policy).st_ctime
    vm.run_script("v2", {})
    while vm.status(policy).st_ctime == created_at:  # file times advance only with the kernel's tick
        vm.write(policy, "script")

    program.set_aside(vm, ["/etc/rancher"], [])

    assert (vm.read(policy), vm.read(SCRIPT_FILES_DIR + policy)) == ("script", "script")


@pytest.mark.parametrize(
    ("owner", "saved_as", "mode"),
    [(0, "directory", 0o750), (0, "file", 0o700), (0, "", 0o700), (1000, "directory", 0o700)],
)
def test_directory_that_root_has_created_in_home_gets_its_saved_access(
    vm: Vm, monkeypatch: pytest.MonkeyPatch, owner: int, saved_as: str, mode: int
) -> None:
    path = "/home/ann"
    saved = Path(vm.root + USER_DATA_DIR + path)
    saved.parent.mkdir(parents=True)
    if saved_as:
        saved.mkdir() if saved_as == "directory" else saved.touch()
        saved.chmod(0o750)
    created = Path(vm.root + path)
    created.mkdir(0o700, parents=True)
    status = created.stat()
    with_owner = os.stat_result((*status[:4], owner, *status[5:]))
    monkeypatch.setattr(vm, "status", lambda name: with_owner if name == path else Files.status(vm, name))

    program.restore_access_in_home(vm)

    assert created.stat().st_mode & 0o777 == mode


@pytest.mark.parametrize(("has_own_copy", "expected"), [(True, "one"), (False, "two")])
def test_rollback_never_installs_a_damaged_copy(vm: Vm, has_own_copy: bool, expected: str) -> None:
    result = vm.rebuild("b", "v2", {REGISTRIES: "two"})
    vm.write(result["replaced"][REGISTRIES], "damaged")
    vm.boot("a")
    if not has_own_copy:
        vm.remove(SCRIPT_FILES_DIR + REGISTRIES)

    vm.take_over()

    assert vm.read(REGISTRIES) == expected


def test_changed_script_updates_a_file_in_home_and_leaves_no_second_copy_there(vm: Vm) -> None:
    def write_readable(path: str, text: str) -> None:
        vm.write(path, text)
        Path(vm.root + path).chmod(0o644)

    vm.boot("b")
    vm.run_script("v2", {})
    write_readable(NOTES, "two")
    vm.take_over()
    vm.copy(NOTES, USER_DATA_DIR + NOTES)
    vm.boot("c")
    vm.run_script("v3", {})
    write_readable(NOTES, "three")
    program.set_aside(vm, ["/etc/rancher"], [])
    for restored in (NOTES, f"{NOTES}.homelab-1"):
        write_readable(restored, "two")

    result = vm.take_over()

    assert (vm.read(NOTES), vm.read(result["replaced"][NOTES])) == ("three", "two")
    assert vm.names("/home/ubuntu") == ["notes"]


@pytest.mark.parametrize("output", ["", '{"before": "', '{"before": ""}', "[1]"])
def test_incomplete_output_is_not_taken_for_a_script_that_changed_nothing(output: str) -> None:
    with pytest.raises(Misunderstood, match="the output of the step set-aside is incomplete"):
        script_files.set_aside(FakeShell(lambda *_: done(output)), [], [])

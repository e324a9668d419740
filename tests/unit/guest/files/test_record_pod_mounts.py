"""The program that records which host paths pods mount, run on a directory that stands for a VM."""

import json
import os
import runpy
from pathlib import Path

import pytest

from homelab.guest.files import record_pod_mounts as program


@pytest.fixture
def root(tmp_path, monkeypatch):
    def open_in_vm(path, mode):
        return (tmp_path / "mountinfo" if path == "/proc/self/mountinfo" else Path(path)).open(mode)

    monkeypatch.setattr(program, "open", open_in_vm, raising=False)
    monkeypatch.setattr(program, "CONTAINERS", str(tmp_path / "containers"))
    monkeypatch.setattr(program, "POD_MOUNTS_FILE", str(tmp_path / "pod-mounts.json"))
    monkeypatch.setattr(program, "READ_ONLY_FILE", str(tmp_path / "read-only.json"))
    monkeypatch.setattr(program, "OF_KUBERNETES", (f"{tmp_path}/kubelet/",))
    for name in ("photos", "music", "kubelet/volume"):
        (tmp_path / name).mkdir(parents=True)
    return tmp_path


def start_container(root, name, source, kind="bind", access="rw"):
    config = root / "containers" / name / "config.json"
    config.parent.mkdir(parents=True)
    config.write_text(json.dumps({"mounts": [{"type": kind, "source": str(root / source), "options": [access]}]}))
    return config


def record(root):
    program.main()
    return [str(Path(path).relative_to(root)) for path in json.loads((root / "pod-mounts.json").read_text())]


@pytest.mark.parametrize(
    ("source", "kind", "access", "recorded"),
    [
        ("photos", "bind", "rw", ["photos"]),
        ("photos", "bind", "ro", []),
        ("photos", "tmpfs", "rw", []),
        ("kubelet/volume", "bind", "rw", []),
        ("deleted", "bind", "rw", []),
    ],
)
def test_only_writable_host_paths_are_recorded(root, source, kind, access, recorded):
    start_container(root, "app", source, kind, access)

    assert record(root) == recorded


def test_read_only_paths_have_a_list_of_their_own_and_are_not_accessed(root):
    start_container(root, "app", "share-that-is-down", access="ro")
    start_container(root, "other", "kubelet/volume", access="ro")

    record(root)

    assert json.loads((root / "read-only.json").read_text()) == [f"{root}/share-that-is-down"]


def test_local_volume_is_recorded_by_the_directory_that_the_kubelet_has_mounted(root):
    (root / "mountinfo").write_text(f"1 0 8:1 / / rw\n2 1 8:1 {root}/photos {root}/kubelet/volume rw\n")
    start_container(root, "app", "kubelet/volume")

    assert record(root) == ["photos"]


def test_path_stays_on_the_list_after_its_pod_has_ended_until_it_is_deleted(root):
    config = start_container(root, "job", "photos")
    record(root)

    config.unlink()
    assert record(root) == ["photos"]

    (root / "photos").rmdir()
    assert record(root) == []


def test_incomplete_files_do_not_hide_the_other_containers(root):
    (root / "pod-mounts.json").write_text('["/srv')
    start_container(root, "ending", "photos").write_text('{"mounts": [')
    start_container(root, "running", "music")

    assert record(root) == ["music"]


def test_program_drops_deleted_paths_from_the_list_while_k3s_is_stopped(tmp_path, monkeypatch):
    def in_vm(path):
        return tmp_path / Path(path).name

    in_vm(program.POD_MOUNTS_FILE).write_text(json.dumps([str(tmp_path), str(tmp_path / "deleted")]))
    is_directory, replace = os.path.isdir, os.replace
    monkeypatch.setattr(os.path, "isdir", lambda path: path != program.CONTAINERS and is_directory(path))
    monkeypatch.setattr(os, "replace", lambda source, target: replace(in_vm(source), in_vm(target)))

    runpy.run_path(program.__file__, {"open": lambda path, mode: in_vm(path).open(mode)}, "__main__")

    assert json.loads(in_vm(program.POD_MOUNTS_FILE).read_text()) == [str(tmp_path)]

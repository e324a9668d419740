"""Where the image is stored and which node waits for which. The image scenarios cover the transfer itself."""

from __future__ import annotations

import threading
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import pytest

from homelab.clients.http import DownloadFailed, FilePrefix, TemporaryDownloadFailure
from homelab.clients.proxmox.transport import StorageLocation, Upload
from homelab.errors import NodeFailed, Refused
from homelab.image_manager import ImageManager
from homelab.model import MIB, Action, Plan, StorageState, VolumeRow
from support.changes import replace
from unit.builders import CONFIG, NODE, STORAGE, facts, node_plan
from unit.contexts import context

LONG_S = 5.0
BY_SSH, BY_API = replace(NODE, name="by-ssh"), replace(NODE, name="by-api")


@dataclass
class Storages:
    """A fake Proxmox whose storages all accept images and are empty."""

    brought: list[str] = field(default_factory=list)
    takes_uploads: bool = True
    free_bytes: int = STORAGE.free_bytes
    there: tuple[VolumeRow, ...] = ()
    is_shared: bool = False
    kind: str = "dir"

    def disk_bytes(self, node: str, volume: str) -> int:
        if node == "by-ssh":
            raise Refused(f"GET {volume}", "permission denied", status=403)
        return 7

    def uses_ssh(self, node: str) -> bool:
        return node == "by-ssh"

    def storages(self, node: str) -> tuple[StorageState, ...]:
        content = frozenset({"import"} if self.uses_ssh(node) else {"import", "iso"})
        shown = {"kind": self.kind, "is_shared": self.is_shared, "free_bytes": self.free_bytes}
        return (replace(STORAGE, name="local", content=content, **shown),)

    def storage_content(self, *_: str, **__: Any) -> tuple[VolumeRow, ...]:
        return self.there

    def can_reach_url(self, _node: str, _url: str) -> bool:
        return True

    def download_url(self, node: str, _place: StorageLocation, _url: str, _sha256: str) -> None:
        if node == "by-ssh":
            raise Refused("download", "no way to the mirror", status=500)
        self.brought.append(node)

    def upload(self, upload: Upload) -> str:
        if not self.takes_uploads:
            raise Refused("upload", "no space left on the node", status=1)
        self.brought.append(upload.node)
        return upload.place.volume

    def image_path(self, _node: str, volume: str) -> str:
        return f"/{volume}"


@pytest.fixture(autouse=True)
def source(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    """An image server that has what the image's name says; nothing has been downloaded yet."""
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))

    def first_bytes(url: str, count: int) -> FilePrefix:
        head = bytes(510) + b"\x55\xaa" if url.endswith(".raw") else b"QFI\xfb".ljust(count, b"\0")
        return FilePrefix(head, 600 * MIB)

    monkeypatch.setattr("homelab.clients.http.fetch_prefix", first_bytes)


def manager(pve: Storages, name: str = "noble.img") -> ImageManager:
    image = replace(CONFIG.image, name=name, url=f"https://images.example/{name}", sha256="ab" * 32)
    config = replace(CONFIG, image=image, policy=replace(CONFIG.policy, max_parallel=2))
    return ImageManager(context(pve, config=config))


@pytest.fixture
def held(monkeypatch: pytest.MonkeyPatch) -> Iterator[threading.Event]:
    """Block the local download until the test ends. The event signals that it has started."""
    begun, release = threading.Event(), threading.Event()

    def fetch(*_: Any, **__: Any) -> int:
        begun.set()
        release.wait(LONG_S)
        return 0

    monkeypatch.setattr("homelab.clients.http.fetch", fetch)
    yield begun
    release.set()


def test_node_that_downloads_directly_does_not_wait_for_the_local_download(
    held: threading.Event,
) -> None:
    pve = Storages()
    images = manager(pve)
    other = threading.Thread(target=images.ensure, args=(BY_SSH,), daemon=True)
    other.start()
    assert held.wait(LONG_S)
    itself = threading.Thread(target=images.ensure, args=(BY_API,), daemon=True)
    itself.start()
    itself.join(LONG_S / 2)
    assert pve.brought == ["by-api"]


def test_size_of_the_disk_in_the_image_is_reported_where_it_is_known(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("homelab.clients.http.fetch", lambda *_, **__: 0)
    images = manager(Storages())
    assert (images.ensure(BY_API).disk_bytes, images.ensure(BY_SSH).disk_bytes) == (7, 0)


@pytest.mark.parametrize(
    ("name", "stored"),
    [
        ("x.raw", "x-abababababab.raw"),
        ("x.img", "x-abababababab.qcow2"),
        ("a+b.img", "a_b-abababababab.qcow2"),  # Proxmox renames it so
    ],
)
def test_image_on_import_storage_is_named_after_its_format(name: str, stored: str) -> None:
    assert manager(Storages(), name).ensure(BY_API).source == f"local:import/{stored}"


def test_image_on_a_shared_storage_is_not_written_again_while_vms_are_created_from_it() -> None:
    pve = Storages(is_shared=True)
    images = manager(pve)

    for node in ("one", "two"):
        images.ensure(replace(NODE, name=node))

    assert pve.brought == ["one"]


def test_storage_that_shows_the_disks_of_an_esxi_host_takes_no_image() -> None:
    with pytest.raises(NodeFailed, match="no storage can hold the image"):
        manager(Storages(kind="esxi")).ensure(BY_API)


def test_image_is_always_copied_over_the_ssh_transport(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("homelab.clients.http.fetch", lambda *_, **__: 0)
    with pytest.raises(Refused, match="no space left on the node"):
        manager(Storages(takes_uploads=False)).ensure(BY_SSH)


def test_image_needs_space_only_where_it_is_missing(monkeypatch: pytest.MonkeyPatch) -> None:
    full = Storages(free_bytes=500 * MIB)

    with pytest.raises(NodeFailed, match=r"local has no room for the image: 600 MiB are needed, 500"):
        checked_place(full)
    full.there = (VolumeRow("local:import/noble-abababababab.qcow2", "import", 600 * MIB, None),)
    checked_place(full)
    full.there = ()
    monkeypatch.setattr("homelab.clients.http.fetch_prefix", _not_reached)
    checked_place(full)
    monkeypatch.setattr("homelab.clients.http.fetch_prefix", _no_file)
    with pytest.raises(NodeFailed, match="the server answered 404 Not Found"):
        checked_place(full)


def checked_place(pve: Storages) -> None:
    images = manager(pve)
    images.check_source()
    images.check_place(BY_API, pve.storages(BY_API.name))


def _not_reached(url: str, _count: int) -> FilePrefix:
    raise TemporaryDownloadFailure(f"download of {url}", "no connection", "run again")


def _no_file(url: str, _count: int) -> FilePrefix:
    raise DownloadFailed(f"download of {url}", "the server answered 404 Not Found", "correct ISO_URL")


def test_failing_source_does_not_block_a_node_that_has_the_image(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("homelab.clients.http.fetch_prefix", _no_file)
    monkeypatch.setattr("homelab.image_manager.source.fetch_published_checksum", _unpublished)
    kept = Plan((node_plan(Action.KEEP),), facts().k3s)

    assert manager(Storages()).size_bytes() == 0
    assert ImageManager(context(Storages())).note_age(kept) == kept


def _unpublished(*_: object) -> None:
    raise DownloadFailed("download of SHA256SUMS", "the server answered 404 Not Found", "correct ISO_URL")

"""Detecting newer images, deleting old ones, and reporting the progress of transfers."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Any, cast

import pytest

from homelab.clients.proxmox.client import Proxmox
from homelab.clients.proxmox.image_storage import parse_version_checksum
from homelab.clients.proxmox.transport import StorageLocation
from homelab.errors import Unreachable
from homelab.image_manager import manager
from homelab.image_manager.source import create_progress_callback
from homelab.model import KnownImage, VolumeRow
from support.clock import SteppingClock
from unit.recorded import noted, record_in

DAY_S = 86_400
OLD = KnownImage("6a81c37564db", 1_790_446_992.0)
NOW = 1_790_446_992.0 + 12 * DAY_S


@pytest.mark.parametrize(
    ("made_from", "published", "said"),
    [
        (OLD, KnownImage("6a81c37564db" + "0" * 52, NOW), ""),
        (OLD, KnownImage("f" * 64, NOW), "the image at ISO_URL is 12 days newer"),
        (OLD, KnownImage("f" * 64, NOW - 11 * DAY_S), "the image at ISO_URL is 1 day newer"),
        (OLD, KnownImage("f" * 64, NOW - 14 * DAY_S), "the image at ISO_URL is 2 days older"),
        (OLD, KnownImage("f" * 64), "ISO_URL has a different image"),
        (KnownImage("6a81c37564db"), KnownImage("f" * 64, NOW), "ISO_URL has a different image"),
    ],
)
def test_published_image_is_compared_with_the_image_of_the_vm(
    made_from: KnownImage, published: KnownImage, said: str
) -> None:
    assert manager.describe_image_age(made_from, published) == said


def test_notes_keep_the_image_beside_user_text_and_the_last_rebuild() -> None:
    notes = noted("rack 2", replaced_at=1_760_000_000, image=OLD)
    assert (
        notes
        == "rack 2\n\nhomelab: replaced 2025-10-09T08:53:20Z\n\nhomelab: image 6a81c37564db of 2026-09-26T18:23:12Z"
    )
    newer = noted(notes, image=KnownImage("ab" * 32))
    assert newer.endswith("\n\nhomelab: image abababababab")
    assert newer.count("homelab: image") == 1
    assert record_in(notes).image == OLD
    assert record_in(newer).image == KnownImage("abababababab")
    assert record_in("homelab: image of my dog").image is None
    assert noted(notes, replaced_at=1_770_000_000).startswith("rack 2\n\nhomelab: image 6a81")


PLACE = StorageLocation("local", "import", "noble-server-6a81c37564db.qcow2", is_shared=False)
AGED = "local:import/noble-server-0123456789ab.qcow2"


@pytest.mark.parametrize(
    ("volume", "checksum"),
    [
        (AGED, "0123456789ab"),
        (PLACE.volume, ""),
        ("local:import/noble-server-0123456789ab.raw", ""),
        ("local:import/noble-server.qcow2", ""),
        ("local:import/my-noble-server-0123456789ab.qcow2", ""),
        ("local:import/noble-server-0123456789ab-2.qcow2", ""),
        ("nas:import/noble-server-0123456789ab.qcow2", ""),
    ],
)
def test_previous_image_has_the_same_name_and_another_checksum(volume: str, checksum: str) -> None:
    assert parse_version_checksum(volume, PLACE) == checksum


@dataclass
class Node:
    """A fake Proxmox for queries about old images."""

    sha256: str = "0123456789ab" + "0" * 52
    is_named: bool = False
    has_ssh: bool = True
    freed: list[str] = field(default_factory=list)

    def storage_content(self, *_: str, **__: Any) -> tuple[VolumeRow, ...]:
        return tuple(VolumeRow(volume, "import", 1, None) for volume in (PLACE.volume, AGED, "local:import/mine.qcow2"))

    def is_used_by_vms(self, _node: str, _volume: str) -> bool:
        if not self.has_ssh:
            raise Unreachable("SSH to node pve1", "refused")
        return self.is_named

    def image_path(self, _node: str, volume: str) -> str:
        return f"/{volume}"

    def hash_file(self, _node: str, _path: str, _algorithm: str) -> str:
        return self.sha256

    def delete_volume(self, _node: str, volume: str) -> None:
        self.freed.append(volume)


@pytest.mark.parametrize(
    ("node", "removed"),
    [
        (Node(), (AGED,)),
        (Node(is_named=True), ()),
        (Node(sha256="f" * 64), ()),
        (Node(has_ssh=False), ()),
    ],
    ids=["ours", "used", "not-what-it-says", "cannot-tell"],
)
def test_older_image_is_removed_when_it_is_ours_and_unreferenced(node: Node, removed: tuple[str, ...]) -> None:
    assert manager.remove_older_images(cast(Proxmox, node), "pve1", PLACE) == removed
    assert tuple(node.freed) == removed


def test_long_transfer_reports_progress_every_ten_seconds_and_a_short_one_is_silent() -> None:
    said, clock = list[str](), SteppingClock()
    tell = create_progress_callback("download of noble.img", said.append, clock)
    tell(1 << 20, 600 << 20)
    assert said == []
    clock.sleep(10)
    tell(60 << 20, 600 << 20)
    tell(61 << 20, 600 << 20)
    clock.sleep(20)
    tell(100 << 20, 0)
    assert said == [
        "download of noble.img: 10 % of 600 MiB, 6 MiB/s",
        "download of noble.img: 100 MiB, 2 MiB/s",
    ]

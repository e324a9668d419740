"""Verifying an image source by its checksum list and the image's first bytes."""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Mapping
from pathlib import Path
from unittest.mock import Mock

import pytest

from homelab.clients import http
from homelab.clients.http import DownloadFailed, SmallFile, TemporaryDownloadFailure
from homelab.errors import HomelabError
from homelab.image_manager import source
from homelab.image_manager.signature import WrongSignature
from homelab.image_manager.source import ImageSource
from homelab.model import KnownImage
from homelab.model.settings import ImageConfig
from support.changes import replace
from support.clock import SteppingClock
from unit.builders import CONFIG

UBUNTU = Path(__file__).parents[2] / "data" / "ubuntu-cloud-image"
FOLDER = "https://cloud-images.ubuntu.com/noble/current"
DEFAULT = replace(CONFIG.image, url=f"{FOLDER}/noble-server-cloudimg-amd64.img")
NOBLE = "6a81c37564db9b1ee84e141922625e1d7c5b389b99bb3c572e0243607d5bb4d2"
SIGNED_AT = 1_790_446_992
QCOW2 = b"QFI\xfb" + bytes(source.HEAD_BYTES)
RAW = bytes(510) + b"\x55\xaa" + bytes(source.HEAD_BYTES)
ISO = RAW[:32_769] + b"CD001" + bytes(100)


@pytest.fixture
def publish(monkeypatch: pytest.MonkeyPatch) -> Callable[[Mapping[str, bytes]], list[str]]:
    """Serve only these files, and return the list of requests."""

    def served(files: Mapping[str, bytes]) -> list[str]:
        asked: list[str] = []

        def fetch_small(url: str, **_: object) -> SmallFile:
            asked.append(url)
            if url not in files:
                raise DownloadFailed(f"download of {url}", "the server answered 404 Not Found", "set ISO_URL")
            return SmallFile(files[url], 1_750_000_000.0)

        monkeypatch.setattr(http, "fetch_small", fetch_small)
        return asked

    return served


def test_published_ubuntu_checksum_list_has_the_default_image(
    publish: Callable[[Mapping[str, bytes]], list[str]],
) -> None:
    files = {f"{FOLDER}/{name}": (UBUNTU / name).read_bytes() for name in ("SHA256SUMS", "SHA256SUMS.gpg")}
    asked = publish(files)
    assert source.fetch_published_checksum(DEFAULT, SteppingClock()) == KnownImage(NOBLE, SIGNED_AT)
    assert asked == list(files)


@pytest.mark.parametrize(
    "line",
    [
        "{sum} *disk.img",
        "{sum}  disk.img",
        "{sum}  ./disk.img",
        "SHA256 (disk.img) = {sum}",
        "SHA256(disk.img)= {sum}",
        "-----BEGIN PGP SIGNED MESSAGE-----\nHash: SHA256\n\n# disk.img: 600 bytes\nSHA256 (disk.img) = {sum}",
    ],
)
def test_custom_checksum_list_is_trusted_through_https(
    publish: Callable[[Mapping[str, bytes]], list[str]], line: str
) -> None:
    image = replace(CONFIG.image, url="https://a.example/disk.img", sums_url="https://b.example/CHECKSUM")
    asked = publish({"https://b.example/CHECKSUM": f"{'0' * 64}  disk.img.xz\n{line.format(sum='AB' * 32)}\n".encode()})
    assert source.fetch_published_checksum(image, SteppingClock()) == KnownImage("ab" * 32, 1_750_000_000.0)
    assert asked == ["https://b.example/CHECKSUM"]


@pytest.mark.parametrize(
    ("image", "said", "cure"),
    [
        (DEFAULT, f"{FOLDER}/SHA256SUMS: the server answered 404", "IMAGE_UNVERIFIED=1"),
        (replace(DEFAULT, sums_url="https://b.example/x"), "https://b.example/x: the server answered", "IMAGE_SHA256"),
        (
            replace(DEFAULT, sums_url=f"{FOLDER}/SUMS"),
            "cannot find a checksum for noble-server-cloudimg-amd64.img: ",
            "IMAGE_SHA",
        ),
    ],
)
def test_unverifiable_image_is_reported_with_ways_to_verify_it(
    publish: Callable[[Mapping[str, bytes]], list[str]], image: ImageConfig, said: str, cure: str
) -> None:
    publish({f"{FOLDER}/SUMS": b"nothing\n" + b"0" * 63 + b" *noble-server-cloudimg-amd64.img\n"})
    with pytest.raises(HomelabError, match=said) as refused:
        source.fetch_published_checksum(image, SteppingClock())
    assert cure in refused.value.cure


@pytest.mark.parametrize(
    ("head", "name", "flaw"),
    [
        (QCOW2, "x.qcow2", ""),
        (RAW, "x.raw", ""),
        (ISO, "x.img", "it is an installer or another CD"),
        (b"\xfd7zXZ\x00" + bytes(600), "x.img", "it is compressed (xz)"),
        (b"\x1f\x8b\x08" + bytes(600), "x.img", "it is compressed (gzip)"),
        (b"404 page not found\n", "x.img", "it is neither a qcow2 image nor a raw disk"),
        (bytes(40_000), "x.img", "it is neither a qcow2 image nor a raw disk"),
        (RAW, "x.qcow2", "it is a raw disk, which does not match its name x.qcow2"),
        (QCOW2, "x.raw", "it is a qcow2 disk, which does not match its name x.raw"),
    ],
)
def test_file_type_is_detected_from_its_first_bytes(head: bytes, name: str, flaw: str) -> None:
    found = source.why_unusable(head, name, is_format_from_name=True)
    assert found.startswith(flaw) if flaw else found == ""


@pytest.mark.parametrize("head", [QCOW2, RAW])
def test_any_disk_format_is_accepted_if_the_file_name_does_not_matter(head: bytes) -> None:
    assert source.why_unusable(head, "x.img", is_format_from_name=False) == ""


def test_locally_unreachable_source_is_left_to_the_nodes(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    looks: list[str] = []

    def first_bytes(url: str, _count: int) -> bytes:
        looks.append(url)
        raise TemporaryDownloadFailure(f"download of {url}", "no connection", "run again")

    monkeypatch.setattr(http, "fetch_prefix", first_bytes)
    origin = ImageSource(replace(DEFAULT, sha256=NOBLE), tmp_path, SteppingClock(), lambda _: None)
    origin.check_format("x.qcow2")
    origin.check_format("x.img")
    assert len(looks) == 1


def test_a_source_that_has_failed_has_failed_for_all_nodes(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setattr(http, "fetch_prefix", lambda *_: http.FilePrefix(ISO, len(ISO)))
    origin = ImageSource(replace(DEFAULT, sha256=NOBLE), tmp_path, SteppingClock(), lambda _: None)
    for _ in range(2):
        with pytest.raises(HomelabError, match="as the VM image: it is an installer") as refused:
            origin.check_format("x.img")
    assert "Set ISO_URL to the publisher's cloud image" in refused.value.cure


def test_a_whole_copy_of_an_earlier_run_is_not_downloaded_again(tmp_path: Path) -> None:
    wanted = hashlib.sha256(QCOW2).hexdigest()
    copy = tmp_path / f"{wanted[:12]}-{DEFAULT.name}"
    copy.write_bytes(QCOW2)
    said: list[str] = []
    origin = ImageSource(replace(DEFAULT, sha256=wanted), tmp_path, SteppingClock(), said.append)
    assert (origin.local_copy(), said) == (copy, [])


def test_outage_after_a_bad_signature_is_reported_as_the_bad_signature(monkeypatch: pytest.MonkeyPatch) -> None:
    forged = [SmallFile(b"forged", None), SmallFile((UBUNTU / "SHA256SUMS.gpg").read_bytes(), None)]
    outage = TemporaryDownloadFailure("cannot download the list", "no connection")
    monkeypatch.setattr(http, "fetch_small", Mock(spec=http.fetch_small, side_effect=[*forged, outage]))

    with pytest.raises(WrongSignature):
        source.fetch_published_checksum(DEFAULT, SteppingClock())

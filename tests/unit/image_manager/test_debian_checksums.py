"""Debian lists only SHA-512 checksums, and does not sign the list."""

from types import SimpleNamespace

import pytest

from homelab import config
from homelab.clients import http
from homelab.errors import HomelabError
from homelab.image_manager.source import fetch_published_checksum

NAME = "debian-12-genericcloud-amd64.qcow2"
SHA256 = "cd" * 32
SHA512 = "ab" * 64


def read_checksum(monkeypatch, site, listing, **settings):
    def fetch_small(url, **_):
        if url != f"{site}/SHA512SUMS":
            raise http.DownloadFailed(f"cannot download {url}", "404", "")
        return SimpleNamespace(content=listing.encode(), modified_at=None)

    monkeypatch.setattr(http, "fetch_small", fetch_small)
    image = config.load_without_file({"ISO_URL": f"{site}/{NAME}", **settings})[0].image
    return fetch_published_checksum(image, clock=None).sha256


@pytest.mark.parametrize(
    ("listing", "expected"),
    [
        (f"{SHA512}  {NAME}\n", SHA512),
        (f"SHA512 ({NAME}) = {SHA512}\n", SHA512),
        (f"SHA512 ({NAME}) = {SHA512}\nSHA256 ({NAME}) = {SHA256}\n", SHA256),
    ],
    ids=["gnu", "bsd", "both"],
)
def test_list_on_the_debian_server_is_read_without_further_settings(monkeypatch, listing, expected):
    assert read_checksum(monkeypatch, "https://cloud.debian.org/images", listing) == expected


def test_unsigned_list_on_a_mirror_is_trusted_only_if_it_is_named(monkeypatch):
    site = "https://cloud.debian.org.example"
    listing = f"{SHA512}  {NAME}\n"

    with pytest.raises(HomelabError) as refusal:
        read_checksum(monkeypatch, site, listing)

    assert "IMAGE_SHA256SUMS_URL" in refusal.value.cure
    assert read_checksum(monkeypatch, site, listing, IMAGE_SHA256SUMS_URL=f"{site}/SHA512SUMS") == SHA512

"""Looks up the latest k3s releases and OS image. The lookup runs once a day and is only waited for briefly."""

import hashlib
import json
from collections.abc import Callable, Mapping
from contextlib import suppress
from typing import Any, NamedTuple
from urllib.parse import urlsplit

from homelab.clients import http
from homelab.clients.http import DownloadCache
from homelab.context.lifecycle import cache_root
from homelab.errors import Failed
from homelab.image_manager.source import fetch_published_checksum
from homelab.k3s_manager.cluster.server import parse_version
from homelab.k3s_manager.service.download import parse_newest_releases
from homelab.model import DAY_S, KnownImage
from homelab.model.settings import Config, ImageConfig, K3sConfig
from homelab.runtime import safe_json
from homelab.runtime.clock import Clock, start_thread
from homelab.runtime.thread_pool import ThreadPool
from homelab.state.files import DAMAGED

LOOKUP_WAIT_S = 2.0
"""How long to wait for the lookup after all other work is done."""
RETRY_AFTER_FAILURE_S = 3600
PUBLIC_CHANNEL_HOST = "update.k3s.io"


class LatestReleases(NamedTuple):
    """The latest published versions. A field is empty if it is unknown."""

    releases: Mapping[str, str] = {}
    """The newest k3s release of each minor version, oldest first."""
    image: KnownImage | None = None


def start_lookup(config: Config, clock: Clock) -> Callable[[], LatestReleases]:
    """Start the lookup in the background, unless the cached result is still valid.

    Return a function that waits briefly for the result, caches it and returns it.
    """
    lookups = _select_lookups(config, clock)

    cache = DownloadCache(cache_root(), lambda *_: None)
    # Setups that look up different things get different cache files.
    cache_key = f"{config.k3s.channel_url} {config.image.url} {config.image.sums_url} {sorted(lookups)}"
    cache_name = f"{hashlib.sha256(cache_key.encode()).hexdigest()[:12]}-published.json"
    cached, expires_at = _parse_cache(cache.text(cache_name))
    if not lookups or 0 <= expires_at - clock.now() <= DAY_S:  # no valid entry expires more than a day from now
        return lambda: cached

    results: dict[str, Any] = {}

    def run_lookup(key: str) -> None:
        with suppress(Failed):
            results[key] = lookups[key]()

    def run_all_lookups() -> None:
        with ThreadPool() as pool:
            list(pool.map(run_lookup, lookups))

    finished = start_thread(run_all_lookups, "published")

    def wait_for_result() -> LatestReleases:
        finished.wait(LOOKUP_WAIT_S)
        snapshot = dict(results)  # a slow lookup may still add to them
        published = cached._replace(**snapshot)
        is_complete = snapshot.keys() == lookups.keys()
        expires_at = clock.now() + (DAY_S if is_complete else RETRY_AFTER_FAILURE_S)
        cache.save_text(cache_name, json.dumps(to_json(published, expires_at)))
        return published

    return wait_for_result


def _select_lookups(config: Config, clock: Clock) -> Mapping[str, Callable[[], object]]:
    """Return the lookups for this setup, by field of LatestReleases. A version that the user has pinned needs none."""
    lookups: dict[str, Callable[[], object]] = {}
    if config.request.only_numbers is not None:  # the user selected nodes, not the whole setup
        return lookups
    if _follows_channels(config.k3s):
        lookups["releases"] = lambda: _fetch_releases(config.k3s.channel_url, clock)
    if _follows_publisher(config.image):
        lookups["image"] = lambda: fetch_published_checksum(config.image, clock, attempts=1)
    return lookups


def _follows_channels(k3s_config: K3sConfig) -> bool:
    """Return True if k3s is enabled, its version is not pinned, and any mirror has its own channel list."""
    is_mirrored = (
        k3s_config.artifact_url is not None and urlsplit(k3s_config.channel_url).hostname == PUBLIC_CHANNEL_HOST
    )
    return k3s_config.is_join_wanted and k3s_config.version is None and not is_mirrored


def _follows_publisher(image: ImageConfig) -> bool:
    return not image.sha256 and not image.is_unverified


def _fetch_releases(url: str, clock: Clock) -> Mapping[str, str]:
    text = http.fetch_small(url, clock=clock, setting="K3S_CHANNEL_URL", attempts=1).content
    return parse_newest_releases(url, text.decode("utf-8", "replace"))


def _parse_cache(text: str) -> tuple[LatestReleases, float]:
    """Parse the cache and return the result and its expiry time. Return an empty result and 0 if it is invalid."""
    try:
        return from_json(safe_json.read(text))
    except (Failed, *DAMAGED):
        return LatestReleases(), 0.0


def to_json(published: LatestReleases, expires_at: float) -> dict[str, object]:
    image = published.image
    return {
        "until": expires_at,
        "releases": dict(published.releases),
        "image": [image.sha256, image.published_at] if image else None,
    }


def from_json(stored: Any) -> tuple[LatestReleases, float]:
    releases = {str(minor_version): str(release) for minor_version, release in stored["releases"].items()}
    for release in releases.values():
        parse_version(release)  # raises Failed for a damaged entry
    sha256, published_at = stored["image"] or ("", None)
    image = KnownImage(str(sha256), published_at and float(published_at)) if sha256 else None
    return LatestReleases(releases, image), float(stored["until"])

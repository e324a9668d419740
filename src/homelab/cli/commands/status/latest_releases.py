"""What is published now: releases of k3s, and the image of the system. Asked once a day, and never waited for long."""

from __future__ import annotations

import hashlib
import json
from collections.abc import Callable, Mapping
from contextlib import suppress
from typing import Any, NamedTuple
from urllib.parse import urlsplit

from homelab.clients import http
from homelab.clients.http import DownloadCache
from homelab.context.lifecycle import cache_folder
from homelab.errors import HomelabError
from homelab.image_manager.source import published_checksum
from homelab.k3s_manager.cluster.server import parse_version
from homelab.k3s_manager.service.download import newest_releases
from homelab.model import DAY_S, KnownImage
from homelab.model.settings import Config, ImageConfig, K3sConfig
from homelab.runtime import safe_json
from homelab.runtime.clock import Clock, start_thread
from homelab.runtime.thread_pool import Workers

PATIENCE_S = 2.0
"""So long is the answer waited for when all else is done."""
AFTER_FAILURE_S = 3600
CHANNELS_OF_ALL = "update.k3s.io"


class Published(NamedTuple):
    """`releases` has the newest k3s of each line, oldest first. What is not known is empty."""

    releases: Mapping[str, str] = {}
    image: KnownImage | None = None


def ask(config: Config, clock: Clock) -> Callable[[], Published]:
    """Ask in the background, unless the last answer is of today; what is returned waits for the answer."""
    questions = _questions(config, clock)
    cache = DownloadCache(cache_folder(), lambda *_: None)
    addresses = f"{config.k3s.channel_url} {config.image.url} {config.image.sums_url} {sorted(questions)}"
    name = f"{hashlib.sha256(addresses.encode()).hexdigest()[:12]}-published.json"
    known, until = _read(cache.text(name))
    if not questions or 0 <= until - clock.now() <= DAY_S:
        return lambda: known
    found: dict[str, Any] = {}

    def note(key: str) -> None:
        with suppress(HomelabError):
            found[key] = questions[key]()

    def note_all() -> None:
        with Workers() as pool:
            list(pool.map(note, questions))

    ended = start_thread(note_all, "published")

    def answer() -> Published:
        ended.wait(PATIENCE_S)
        answers = dict(found)
        told = Published(releases=answers.get("releases", known.releases), image=answers.get("image", known.image))
        is_whole = answers.keys() == questions.keys()
        until = clock.now() + (DAY_S if is_whole else AFTER_FAILURE_S)
        cache.keep_text(name, json.dumps(to_json(told, until)))
        return told

    return answer


def _questions(config: Config, clock: Clock) -> Mapping[str, Callable[[], object]]:
    """Those whose answer says what the home could have: nothing is newer than what its owner has chosen."""
    found: dict[str, Callable[[], object]] = {}
    if config.request.only is not None:  # a person looks at one node, not at the home
        return found
    if _follows_channels(config.k3s):
        found["releases"] = lambda: _releases(config.k3s.channel_url, clock)
    if _follows_publisher(config.image):
        found["image"] = lambda: published_checksum(config.image, clock, attempts=1)
    return found


def _follows_channels(k3s: K3sConfig) -> bool:
    """Not with a release of its owner's choice, nor with a mirror that has no list of what it holds."""
    is_mirrored = k3s.artifact_url is not None and urlsplit(k3s.channel_url).hostname == CHANNELS_OF_ALL
    return k3s.is_join_wanted and k3s.version is None and not is_mirrored


def _follows_publisher(image: ImageConfig) -> bool:
    return not image.sha256 and not image.is_unverified


def _releases(url: str, clock: Clock) -> Mapping[str, str]:
    text = http.fetch_small(url, clock=clock, setting="K3S_CHANNEL_URL", attempts=1).content
    return newest_releases(url, text.decode("utf-8", "replace"))


def _read(text: str) -> tuple[Published, float]:
    """The last answer, and until when it counts. Nothing, and 0, if it is not as it was written."""
    try:
        return from_json(safe_json.read(text))
    except (HomelabError, ValueError, KeyError, TypeError, AttributeError):
        return Published(), 0.0


def to_json(published: Published, until: float) -> dict[str, object]:
    image = published.image
    return {
        "until": until,
        "releases": dict(published.releases),
        "image": [image.sha256, image.published_at] if image else None,
    }


def from_json(stored: Any) -> tuple[Published, float]:
    releases = {str(line): str(release) for line, release in stored["releases"].items()}
    for release in releases.values():
        parse_version(release)
    sha256, published_at = stored["image"] or ("", None)
    image = KnownImage(str(sha256), published_at and float(published_at)) if sha256 else None
    return Published(releases, image), float(stored["until"])

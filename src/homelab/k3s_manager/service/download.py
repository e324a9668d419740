"""Downloads k3s releases, once for all VMs, and copies them there."""

from __future__ import annotations

import hashlib
import re
import threading
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from types import MappingProxyType
from typing import BinaryIO, NamedTuple
from urllib.parse import quote

from homelab.clients import http
from homelab.clients.http import DownloadCache
from homelab.clients.ssh.files import Sudo, Target, put_file
from homelab.clients.ssh.shell import Shell
from homelab.context import Context
from homelab.context.lifecycle import cache_folder
from homelab.errors import HomelabError, NodeFailed
from homelab.k3s_manager.cluster.server import parse_version
from homelab.model.settings import K3sConfig
from homelab.runtime import safe_json

RELEASES = "https://github.com/k3s-io/k3s/releases/download"
"""The default of K3S_ARTIFACT_URL."""
ARCHITECTURES: Mapping[str, str] = MappingProxyType({"x86_64": "amd64", "aarch64": "arm64"})
BINARY = "/usr/local/bin/k3s"
IMAGES_FOLDER = "/var/lib/rancher/k3s/agent/images"
COPY_TIMEOUT_S = 900
CHECKSUM_LINE = re.compile(r"([0-9a-f]{64})\s+\*?(\S+)")


class ReleaseFile(NamedTuple):
    """A file of a k3s release, and its path in the VM."""

    name: str
    path: str
    mode: str


def release_files(architecture: str, *, has_images: bool) -> tuple[ReleaseFile, ...]:
    """The k3s binary, and optionally the archive of its container images. Source: the assets of a k3s release."""
    binary = ReleaseFile("k3s" if architecture == "amd64" else f"k3s-{architecture}", BINARY, "0755")
    archive = f"k3s-airgap-images-{architecture}.tar.zst"
    return (binary, ReleaseFile(archive, f"{IMAGES_FOLDER}/{archive}", "0644")) if has_images else (binary,)


def releases_for(context: Context) -> Releases:
    """Releases that are cached on this machine and copied to at most MAX_PARALLEL VMs at a time."""
    clock = context.clock
    report = context.report

    def fetch_file(url: str, path: Path, sha256: str) -> None:
        http.fetch(http.Source(url, "K3S_ARTIFACT_URL"), path, sha256=sha256, clock=clock, say=report.progress)

    return Releases(
        context.config.k3s,
        DownloadCache(cache_folder() / "k3s", fetch_file, context.is_dry_run),
        lambda url, setting: http.fetch_text(url, clock=clock, setting=setting),
        report.progress,
        report.warn,
        threading.Semaphore(context.config.policy.max_parallel),
    )


@dataclass(slots=True)
class Releases:
    """Downloads k3s releases and copies them to VMs.

    `fetch` returns the text at a URL; its second argument is the setting to name in errors. `cache` is the cache that
    outlasts the run. `slots` limits the number of copies at a time.
    """

    config: K3sConfig
    cache: DownloadCache
    fetch: Callable[[str, str], str]
    progress: Callable[[str], None]
    warn: Callable[[str], None]
    slots: threading.Semaphore
    _checksums: dict[str, Mapping[str, str] | HomelabError] = field(default_factory=dict)
    _lock: threading.RLock = field(default_factory=threading.RLock)

    def check(self, version: str) -> None:
        """Raise HomelabError unless this k3s version can be downloaded, or was downloaded before."""
        self._checksum(version, "amd64", "k3s")

    def try_again(self) -> None:
        """Forget which downloads have failed in this run."""
        with self._lock:
            failed = [version for version, found in self._checksums.items() if isinstance(found, HomelabError)]
            for version in failed:
                del self._checksums[version]

    def wanted_for_new_cluster(self) -> str:
        """K3S_VERSION, else the current stable release. Raises HomelabError if that is neither online nor cached."""
        if self.config.version:
            return self.config.version
        url = self.config.channel_url
        return stable_release(url, self._text(url, "K3S_CHANNEL_URL", "the list of k3s's releases", stable_release))

    def newest(self) -> Mapping[str, str]:
        """The newest release of each line, such as v1.33. Raises HomelabError if they are neither online nor cached."""
        url = self.config.channel_url
        return newest_releases(url, self._text(url, "K3S_CHANNEL_URL", "the list of k3s's releases", newest_releases))

    def install_script(self) -> str:
        """The k3s install script. Raises HomelabError if it is neither online nor cached."""
        return self._text(self.config.install_url, "K3S_INSTALL_URL", "the k3s install script", _check_script)

    def copy_to(self, shell: Shell, name: str, version: str) -> None:
        """Copy the k3s binary to a VM, and its container images if K3S_AIRGAP_IMAGES is set. Raises HomelabError."""
        architecture = _architecture(shell, name)
        for wanted in release_files(architecture, has_images=self.config.is_airgapped):
            sha256, cached = self._downloaded(version, architecture, wanted.name)
            with cached as file, self.slots:
                self.progress(f"{name}: copying {wanted.name} {version} to the VM")
                put_file(Sudo(shell), Target(wanted.path, sha256, wanted.mode, COPY_TIMEOUT_S), file)
        _check_version(shell, name, version)

    def bring(self, version: str) -> None:
        """Download what copy_to will need, so that a failing download does not cost a VM its place in the cluster."""
        for wanted in release_files("amd64", has_images=self.config.is_airgapped):
            _, cached = self._downloaded(version, "amd64", wanted.name)
            cached.close()

    def _downloaded(self, version: str, architecture: str, file: str) -> tuple[str, BinaryIO]:
        """The SHA-256 of a release file, and the file itself from the cache. Raises HomelabError."""
        sha256 = self._checksum(version, architecture, file)
        with self._lock:  # one thread downloads the file, the others wait for it
            return sha256, self.cache.downloaded(self._url(version, file), f"{sha256[:12]}-{file}", sha256)

    def _url(self, version: str, file: str) -> str:
        return f"{self.config.artifact_url or RELEASES}/{quote(version)}/{file}"

    def _checksum(self, version: str, architecture: str, file: str) -> str:
        """The published SHA-256 of a release file. Raises NodeFailed if the release has no such file."""
        url = self._url(version, f"sha256sum-{architecture}.txt")
        found = self._checksums_at(url).get(file)
        if found is None:
            raise NodeFailed(
                f"k3s {version} cannot be downloaded",
                f"{url} lists no {file}",
                "check K3S_ARTIFACT_URL and K3S_VERSION",
            )
        return found

    def _checksums_at(self, url: str) -> Mapping[str, str]:
        """The SHA-256 of each release file. Downloaded once per run; after a failure, later calls raise it again."""
        with self._lock:
            if url not in self._checksums:
                try:
                    text = self._text(url, "K3S_ARTIFACT_URL", "the list of k3s's checksums")
                    self._checksums[url] = parse_checksums(text)
                except HomelabError as error:
                    cure = f"check K3S_VERSION; or {error.cure}" if "answered 404" in error.why else error.cure
                    self._checksums[url] = error.reworded(error.what, error.why, cure)
            found = self._checksums[url]
        if isinstance(found, HomelabError):
            raise found
        return found

    def _text(self, url: str, key: str, title: str, check: Callable[[str, str], object] | None = None) -> str:
        """Download a text and cache it; if that fails, use the copy cached by an earlier run. Raises HomelabError.

        `key` is the setting to name in errors. `check` raises HomelabError if the text is not what was expected.
        """
        cached_as = f"{hashlib.sha256(url.encode()).hexdigest()[:12]}-{url.rpartition('/')[2][:40]}"
        try:
            text = self.fetch(url, key)
            if check:
                check(url, text)
        except HomelabError as error:
            if before := self.cache.text(cached_as):
                self.warn(f"{title} that an earlier run downloaded is used: {error}")
                return before
            raise
        self.cache.keep_text(cached_as, text)
        return text


def parse_checksums(text: str) -> Mapping[str, str]:
    """SHA-256 by file name, from the output of `sha256sum`."""
    return {found[2]: found[1] for line in text.splitlines() if (found := CHECKSUM_LINE.fullmatch(line.strip()))}


def newest_releases(url: str, text: str) -> Mapping[str, str]:
    """The newest release of each line, such as v1.33, in the same list, oldest first. Raises NodeFailed."""
    stable_release(url, text)
    lines = {name: release for name, release in _channels(text).items() if re.fullmatch(r"v1\.\d+", name)}
    return dict(sorted(lines.items(), key=lambda one: parse_version(one[1])))


def _channels(text: str) -> Mapping[str, str]:
    return {str(one["name"]): str(one["latest"]) for one in safe_json.read(text)["data"] if one.get("latest")}


def stable_release(url: str, text: str) -> str:
    """The stable version in the list of channels of update.k3s.io. Raises NodeFailed if the text has none."""
    try:
        return _channels(text)["stable"]
    except (ValueError, KeyError, TypeError, AttributeError) as error:
        raise NodeFailed(
            "the stable release of k3s is unknown",
            f"what {url} gives is not the list of k3s's channels",
            "set K3S_VERSION to a release, such as v1.33.5+k3s1, or check K3S_CHANNEL_URL",
        ) from error


def _check_script(url: str, text: str) -> None:
    if not text.startswith("#!") or "INSTALL_K3S_EXEC" not in text:
        raise NodeFailed(
            "the k3s install script is not understood",
            f"what {url} gives is not the k3s install script",
            "check K3S_INSTALL_URL",
        )


def _architecture(shell: Shell, name: str) -> str:
    machine = " ".join(shell.run(["uname", "-m"]).stdout.split())
    if machine not in ARCHITECTURES:
        raise NodeFailed(
            f"{name}: there is no k3s for its kind of processor",
            f"uname -m in the VM says {machine or '(nothing)'}; known are {', '.join(ARCHITECTURES)}",
            "set ISO_URL to an image of Ubuntu for amd64 or arm64",
        )
    return ARCHITECTURES[machine]


def _check_version(shell: Shell, name: str, version: str) -> None:
    """Raise NodeFailed unless the copied binary runs in the VM and reports this version."""
    # as root, since releases before v1.27.3 read config.yaml first
    shown = shell.run(["sudo", "-n", BINARY, "--version"])
    if shown.exit_code or version not in shown.stdout.split():
        raise NodeFailed(
            f"{name}: {BINARY} is not k3s {version}",
            (shown.stdout or shown.stderr).strip().partition("\n")[0][:200]
            or f"k3s --version: exit code {shown.exit_code}",
            "check K3S_ARTIFACT_URL, which has another version there",
        )

"""Downloads each k3s release once and copies it to the VMs."""

from __future__ import annotations

import hashlib
import re
import threading
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import BinaryIO, NamedTuple
from urllib.parse import quote

from homelab.clients import http
from homelab.clients.http import DownloadCache, DownloadFailed
from homelab.clients.ssh import checked
from homelab.clients.ssh.files import FileTarget, SudoRunner, put_file
from homelab.clients.ssh.shell import Shell
from homelab.context import Context
from homelab.context.lifecycle import cache_root
from homelab.errors import Failed, HomelabError, NodeFailed, Problem, join_hints
from homelab.k3s_manager.cluster.server import parse_version
from homelab.model.settings import K3sConfig
from homelab.runtime import safe_json

RELEASES_PAGE = "https://github.com/k3s-io/k3s/releases"
DEFAULT_ARTIFACT_URL = f"{RELEASES_PAGE}/download"
"""The default value of K3S_ARTIFACT_URL."""
ARCHITECTURES: Mapping[str, str] = {"x86_64": "amd64", "aarch64": "arm64"}
BINARY = "/usr/local/bin/k3s"
IMAGES_DIR = "/var/lib/rancher/k3s/agent/images"
COPY_TIMEOUT_S = 900
NOT_FOUND = 404
CHECKSUM_LINE = re.compile(r"([0-9a-f]{64})\s+\*?(\S+)")


class ReleaseFile(NamedTuple):
    """A file of a k3s release, and its path in the VM."""

    name: str
    path: str
    mode: str


def release_files(architecture: str, *, has_images: bool) -> tuple[ReleaseFile, ...]:
    """Return the k3s binary and, optionally, its container image archive. Source: the assets of a k3s release."""
    binary = ReleaseFile("k3s" if architecture == "amd64" else f"k3s-{architecture}", BINARY, "0755")
    archive = f"k3s-airgap-images-{architecture}.tar.zst"
    return (binary, ReleaseFile(archive, f"{IMAGES_DIR}/{archive}", "0644")) if has_images else (binary,)


def create_downloader(context: Context) -> ReleaseDownloader:
    """Create a downloader that caches releases on this machine and copies to at most MAX_PARALLEL VMs at a time."""
    clock = context.clock
    report = context.report

    def fetch_file(url: str, path: Path, sha256: str) -> None:
        http.fetch(http.DownloadSource(url, "K3S_ARTIFACT_URL"), path, sha256=sha256, clock=clock, say=report.progress)

    return ReleaseDownloader(
        context.config.k3s,
        DownloadCache(cache_root() / "k3s", fetch_file, context.is_dry_run),
        lambda url, setting: http.fetch_text(url, clock=clock, setting=setting),
        report.progress,
        report.warn,
        threading.Semaphore(context.config.policy.max_parallel),
    )


@dataclass(slots=True)
class ReleaseDownloader:
    """Downloads k3s releases and copies them to VMs."""

    config: K3sConfig
    cache: DownloadCache
    """Keeps downloads between runs."""
    fetch: Callable[[str, str], str]
    """Returns the text at a URL. Its second argument is the setting to name in errors."""
    progress: Callable[[str], None]
    warn: Callable[[Problem], None]
    slots: threading.Semaphore
    """Limits the number of concurrent copies."""
    _checksums: dict[str, Mapping[str, str] | HomelabError] = field(default_factory=dict)
    _lock: threading.RLock = field(default_factory=threading.RLock)

    def check(self, version: str, chosen_by: str = "K3S_VERSION") -> None:
        """Raise Failed unless this k3s version can be downloaded, or was downloaded before.

        `chosen_by` is the key or option that the error tells the user to check.
        """
        self._checksum(version, "amd64", "k3s", chosen_by)

    def try_again(self) -> None:
        """Forget the downloads that failed in this run, so that they are retried."""
        with self._lock:
            self._checksums = {url: sums for url, sums in self._checksums.items() if not isinstance(sums, HomelabError)}

    def version_for_new_cluster(self) -> str:
        """Return K3S_VERSION, or the current stable release. Raise Failed if it is neither online nor cached."""
        if self.config.version:
            return self.config.version
        url = self.config.channel_url
        try:
            text = self._fetch_text(url, "K3S_CHANNEL_URL", "the list of k3s releases", parse_stable_release)
        except DownloadFailed as error:
            hint = f"To do without this list, set K3S_VERSION to one of the releases at {RELEASES_PAGE}."
            raise error.reworded(error.what, error.why, join_hints(hint, error.cure)) from error
        return parse_stable_release(url, text)

    def newest(self) -> Mapping[str, str]:
        """Return the newest release of each minor version.

        Raise Failed if the list is neither online nor cached.
        """
        url = self.config.channel_url
        return parse_newest_releases(
            url, self._fetch_text(url, "K3S_CHANNEL_URL", "the list of k3s releases", parse_newest_releases)
        )

    def install_script(self) -> str:
        """Return the k3s install script. Raise Failed if it is neither online nor cached."""
        return self._fetch_text(self.config.install_url, "K3S_INSTALL_URL", "the k3s install script", _check_script)

    def copy_to(self, shell: Shell, name: str, version: str) -> None:
        """Copy the k3s binary to a VM, and its container images if K3S_AIRGAP_IMAGES is set. Raises Failed."""
        architecture = _detect_architecture(shell, name)
        for asset in release_files(architecture, has_images=self.config.is_airgapped):
            self._copy(shell, version, architecture, asset)
        _check_version(shell, name, version)

    def copy_missing_images_to(self, shell: Shell, name: str, version: str) -> bool:
        """Copy the container images to a VM that has none, and return whether it had none. Raises Failed."""
        architecture = _detect_architecture(shell, name)
        _, images = release_files(architecture, has_images=True)
        is_missing = not checked.exists(SudoRunner(shell), images.path)
        if is_missing:
            self._copy(shell, version, architecture, images)
        return is_missing

    def _copy(self, shell: Shell, version: str, architecture: str, asset: ReleaseFile) -> None:
        sha256, cached = self._download(version, architecture, asset.name)
        with cached as file, self.slots:
            self.progress(f"copying {asset.name} {version} to the VM")
            put_file(SudoRunner(shell), FileTarget(asset.path, sha256, asset.mode, COPY_TIMEOUT_S), file)

    def bring(self, version: str) -> None:
        """Download what copy_to will need in advance, so that a failed download cannot keep a VM out of the cluster."""
        for asset in release_files("amd64", has_images=self.config.is_airgapped):
            _, cached = self._download(version, "amd64", asset.name)
            cached.close()

    def _download(self, version: str, architecture: str, file: str) -> tuple[str, BinaryIO]:
        """Return the SHA-256 of a release file and the open file from the cache. Raises Failed."""
        sha256 = self._checksum(version, architecture, file)
        with self._lock:  # one thread downloads the file, the others wait for it
            return sha256, self.cache.downloaded(self._url(version, file), f"{sha256[:12]}-{file}", sha256)

    def _url(self, version: str, file: str) -> str:
        return f"{self.config.artifact_url or DEFAULT_ARTIFACT_URL}/{quote(version)}/{file}"

    def _checksum(self, version: str, architecture: str, file: str, chosen_by: str = "K3S_VERSION") -> str:
        """Return the published SHA-256 of a release file. Raise NodeFailed if the release has no such file."""
        url = self._url(version, f"sha256sum-{architecture}.txt")
        try:
            sha256 = self._checksums_at(url).get(file)
        except DownloadFailed as error:
            if error.status != NOT_FOUND:
                raise
            raise error.reworded(error.what, error.why, join_hints(f"Check {chosen_by}.", error.cure)) from error
        if sha256 is None:
            raise NodeFailed(
                f"cannot download k3s {version}",
                f"{url} does not list {file}",
                f"Check K3S_ARTIFACT_URL and {chosen_by}.",
            )
        return sha256

    def _checksums_at(self, url: str) -> Mapping[str, str]:
        """Return the SHA-256 of each release file. The result, or the error, is cached for the rest of the run."""
        with self._lock:
            if url not in self._checksums:
                try:
                    text = self._fetch_text(url, "K3S_ARTIFACT_URL", "the list of k3s checksums")
                    self._checksums[url] = parse_checksums(text)
                except Failed as error:
                    self._checksums[url] = error
            result = self._checksums[url]
        if isinstance(result, HomelabError):
            raise result
        return result

    def _fetch_text(self, url: str, key: str, title: str, check: Callable[[str, str], object] | None = None) -> str:
        """Download a text and cache it; if that fails, use the copy cached by an earlier run. Raises Failed.

        `key` is the setting to name in errors. `check` raises Failed if the text is not what was expected.
        """
        cached_as = f"{hashlib.sha256(url.encode()).hexdigest()[:12]}-{url.rpartition('/')[2][:40]}"
        try:
            text = self.fetch(url, key)
            if check:
                check(url, text)
        except Failed as error:
            if cached := self.cache.text(cached_as):
                self.warn(Problem(f"using a cached copy of {title}", str(error)))
                return cached
            raise
        self.cache.save_text(cached_as, text)
        return text


def parse_checksums(text: str) -> Mapping[str, str]:
    """Parse the output of `sha256sum` into hashes by file name."""
    return {match[2]: match[1] for line in text.splitlines() if (match := CHECKSUM_LINE.fullmatch(line.strip()))}


def parse_newest_releases(url: str, text: str) -> Mapping[str, str]:
    """Return the newest release of each minor version in the channel list, oldest first. Raises NodeFailed."""
    parse_stable_release(url, text)  # raises if the text is not a channel list
    by_minor = {name: release for name, release in _parse_channels(text).items() if re.fullmatch(r"v1\.\d+", name)}
    return dict(sorted(by_minor.items(), key=lambda item: parse_version(item[1])))


def _parse_channels(text: str) -> Mapping[str, str]:
    """Return the latest release of each channel, such as `stable` or `v1.33`."""
    return {
        str(channel["name"]): str(channel["latest"])
        for channel in safe_json.read(text)["data"]
        if channel.get("latest")
    }


def parse_stable_release(url: str, text: str) -> str:
    """Return the stable release in the channel list of update.k3s.io. Raise NodeFailed if there is none."""
    try:
        return _parse_channels(text)["stable"]
    except (ValueError, KeyError, TypeError, AttributeError) as error:
        raise NodeFailed(
            "cannot determine the stable k3s release",
            f"{url} did not return a list of k3s release channels",
            "Set K3S_VERSION to a release such as v1.33.5+k3s1, or check K3S_CHANNEL_URL.",
        ) from error


def _check_script(url: str, text: str) -> None:
    if not text.startswith("#!") or "INSTALL_K3S_EXEC" not in text:
        raise NodeFailed(
            "cannot use the k3s install script",
            f"{url} returned something other than the k3s install script",
            "Check K3S_INSTALL_URL.",
        )


def _detect_architecture(shell: Shell, name: str) -> str:
    machine = " ".join(checked.query(shell, ["uname", "-m"]).stdout.split())
    if machine not in ARCHITECTURES:
        raise NodeFailed(
            f"{name}: k3s is not available for the CPU architecture of the VM",
            f"uname -m reports {machine or '(nothing)'} (supported: {', '.join(ARCHITECTURES)})",
            "Set ISO_URL to an Ubuntu image for amd64 or arm64.",
        )
    return ARCHITECTURES[machine]


def _check_version(shell: Shell, name: str, version: str) -> None:
    """Raise NodeFailed unless the copied binary runs in the VM and reports this version."""
    # This runs as root, because releases before v1.27.3 read config.yaml first.
    result = shell.run(["sudo", "-n", BINARY, "--version"])
    if result.exit_code or version not in result.stdout.split():
        raise NodeFailed(
            f"{name}: {BINARY} is not k3s {version}",
            (result.stdout or result.stderr).strip().partition("\n")[0][:200]
            or f"k3s --version: exit code {result.exit_code}",
            "Check that K3S_ARTIFACT_URL serves the right file for this version.",
        )

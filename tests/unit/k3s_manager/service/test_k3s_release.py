"""k3s is copied to a machine: downloaded once, the right files for its processor, checked where they arrive."""

import hashlib
import threading
from unittest.mock import Mock

import pytest

from homelab.clients.http import DownloadCache, DownloadFailed
from homelab.errors import HomelabError, NodeFailed, Unreachable
from homelab.k3s_manager.service.download import ReleaseDownloader, parse_checksums, parse_stable_release, release_files
from homelab.model.settings import K3sConfig
from support.fake_shell import FileShell, done

VERSION = "v1.33.5+k3s1"
SHOWN = f"k3s version {VERSION} (12345678)\ngo version go1.24.6\n"
BASE = "https://k3s.example/r/v1.33.5%2Bk3s1"
IMAGES = "k3s-airgap-images-arm64.tar.zst"
SUMS = "".join(
    f"{hashlib.sha256(f'{BASE}/{name}'.encode()).hexdigest()}  {name}\n" for name in ("k3s", "k3s-arm64", IMAGES)
)
"""The checksums of files whose content is their own URL."""
BINARY, FOLDER = "/usr/local/bin/k3s", "/var/lib/rancher/k3s/agent/images"
SCRIPT = "#!/bin/sh\n# INSTALL_K3S_EXEC\n"


class Source:
    """A fake release server that records requests. URLs that contain `lacks` fail."""

    def __init__(self, cache, *, is_airgapped=False, lacks="nothing", sums=SUMS):
        self.asked, self.said = [], []
        self.lacks, self.sums = lacks, sums
        config = K3sConfig((), None, "https://k3s.example/i.sh", "https://k3s.example/r", is_airgapped=is_airgapped)
        slots = threading.Semaphore(1)
        self.releases = ReleaseDownloader(
            config, DownloadCache(cache, self._download), self._fetch, lambda _: None, self._warn, slots
        )

    def _warn(self, problem):
        self.said.append(problem.text)

    def _fetch(self, url, setting):
        assert setting == "K3S_ARTIFACT_URL"
        self.asked.append(url)
        self._check(url)
        return self.sums

    def _download(self, url, path, _sha256):
        if not path.exists():
            self.asked.append(url)
            self._check(url)
            path.write_text(url)

    def _check(self, url):
        if self.lacks in url:
            raise DownloadFailed(f"download of {url}", "no connection", "set K3S_ARTIFACT_URL")


@pytest.fixture
def machine():
    """A factory for fake machines. Their k3s prints `shown`, and the programs in `failing` fail as given."""

    def make(kind="aarch64", shown=None, **failing):
        def respond(line, _):
            if line == "uname -m":
                return done(f"{kind}\n")
            return (shown or done(SHOWN)) if line.endswith("--version") else failing.get(line.split()[2])

        return FileShell(respond)

    return make


def test_one_download_serves_two_machines_and_each_file_is_verified(tmp_path, machine):
    source = Source(tmp_path, is_airgapped=True)
    first, second = machine(), machine()

    source.releases.copy_to(first, "a", VERSION)
    source.releases.copy_to(second, "b", VERSION)

    assert source.asked == [f"{BASE}/{name}" for name in ("sha256sum-arm64.txt", "k3s-arm64", IMAGES)]
    for files in (first.files, second.files):
        assert files.read(BINARY).decode() == f"{BASE}/k3s-arm64"
        assert files.read(f"{FOLDER}/{IMAGES}").decode() == f"{BASE}/{IMAGES}"
        assert [files.entry(path).mode for path in (BINARY, f"{FOLDER}/{IMAGES}", FOLDER)] == [0o755, 0o644, 0o755]


def test_only_the_binary_is_copied_unless_images_are_requested(tmp_path, machine):
    shell = machine("x86_64")

    Source(tmp_path).releases.copy_to(shell, "a", VERSION)

    assert shell.files.read(BINARY).decode() == f"{BASE}/k3s"
    assert not shell.files.exists(FOLDER)


@pytest.mark.parametrize(
    ("machine_that", "said"),
    [
        ({"kind": "riscv64"}, "a: k3s is not available for the CPU architecture of the VM: uname -m reports riscv64"),
        ({"kind": ""}, "reports (nothing)"),
        ({"shown": done("k3s version v1.30.0+k3s1 (1)\n")}, "/usr/local/bin/k3s is not k3s v1.33.5"),
        ({"shown": done("", "Exec format error", 126)}, "Exec format error"),
        ({"shown": done("", "", 126)}, "k3s --version: exit code 126"),
        ({"dd": done()}, "/usr/local/bin/k3s cannot be written: the file was corrupted in transfer"),
        ({"dd": done("", "dd: error writing '/x': No space left on device", 1)}, "No space left on device"),
        ({"mkdir": done("", "sudo: a password is required", 1)}, "cannot be written: sudo: a password is required"),
    ],
    ids=["riscv64", "none", "other-version", "does-not-run", "silent", "truncated", "full", "no-sudo"],
)
def test_failure_on_the_machine_is_reported(tmp_path, machine, machine_that, said):
    with pytest.raises(HomelabError) as failed:
        Source(tmp_path).releases.copy_to(machine(**machine_that), "a", VERSION)
    assert said in str(failed.value)
    assert failed.value.cure


def test_file_that_the_release_does_not_have_is_named(tmp_path, machine):
    with pytest.raises(NodeFailed, match=r"sha256sum-amd64\.txt does not list k3s-airgap-images-amd64\.tar\.zst"):
        Source(tmp_path, is_airgapped=True).releases.copy_to(machine("x86_64"), "a", VERSION)


# --- what an earlier run downloaded --------------------------------------------------------------------------------


def test_cached_release_is_copied_offline(tmp_path, machine):
    Source(tmp_path).releases.copy_to(machine("x86_64"), "a", VERSION)
    offline, shell = Source(tmp_path, lacks="https://"), machine("x86_64")

    offline.releases.check(VERSION)
    offline.releases.copy_to(shell, "b", VERSION)

    assert shell.files.read(BINARY).decode() == f"{BASE}/k3s"
    (said,) = offline.said
    assert said.startswith("using a cached copy of the list of k3s checksums: download of https://")


@pytest.mark.parametrize("lacks", ["sha256sum", "%2Bk3s1/k3s"])
def test_uncached_release_is_reported_as_missing(tmp_path, machine, lacks):
    with pytest.raises(DownloadFailed, match="no connection"):
        Source(tmp_path, lacks=lacks).releases.copy_to(machine("x86_64"), "a", VERSION)


def script_source(folder, answers, said):
    def fetch(_url, setting):
        assert setting == "K3S_INSTALL_URL"
        answer = answers.pop(0)
        if isinstance(answer, Exception):
            raise answer
        return answer

    config = K3sConfig((), None, "https://k3s.example/i.sh", None)
    cache = DownloadCache(folder, lambda *_: None)
    return ReleaseDownloader(
        config, cache, fetch, lambda _: None, lambda problem: said.append(problem.text), threading.Semaphore(1)
    )


def test_install_script_of_an_earlier_run_is_used_where_it_cannot_be_fetched(tmp_path):
    said = []
    answers = [SCRIPT, Unreachable("download of it", "no connection"), "<html>"]
    releases = script_source(tmp_path, answers, said)

    assert [releases.install_script() for _ in range(3)] == [SCRIPT] * 3
    assert said[0] == "using a cached copy of the k3s install script: download of it: no connection"
    assert "other than the k3s install script" in said[1]


def test_channel_server_that_fails_is_not_needed_with_k3s_version(tmp_path):
    def create_downloader(version):
        config = K3sConfig((), version, "https://k3s.example/i.sh", None)
        fetch = Mock(side_effect=DownloadFailed("cannot download it", "the server certificate is not trusted"))
        return ReleaseDownloader(config, DownloadCache(tmp_path, Mock()), fetch, Mock(), Mock(), threading.Semaphore(1))

    with pytest.raises(DownloadFailed, match="not trusted") as failure:
        create_downloader(None).version_for_new_cluster()

    assert "set K3S_VERSION" in failure.value.cure
    assert create_downloader(VERSION).version_for_new_cluster() == VERSION


def test_uncached_script_is_reported_as_missing(tmp_path):
    with pytest.raises(NodeFailed, match="cannot use the k3s install script"):
        script_source(tmp_path, [""], []).install_script()


def test_file_names_match_the_release_assets():
    assert [piece.name for piece in release_files("amd64", has_images=True)] == [
        "k3s",
        "k3s-airgap-images-amd64.tar.zst",
    ]
    assert [piece.name for piece in release_files("arm64", has_images=False)] == ["k3s-arm64"]


def test_checksums_match_whole_file_names_only():
    text = f"{'a' * 64}  k3s\n{'b' * 64} *k3s-arm64\nabc  k3s-armhf\n<html>\n\n"
    assert parse_checksums(text) == {"k3s": "a" * 64, "k3s-arm64": "b" * 64}


@pytest.mark.parametrize(
    "text", ["<html>", "[]", '{"data": ["stable"]}', '{"data": [{"name": "latest", "latest": "v1.34.1+k3s1"}]}']
)
def test_channel_list_without_a_stable_release_suggests_k3s_version(text):
    with pytest.raises(NodeFailed, match="did not return a list of k3s release channels") as failure:
        parse_stable_release("https://k3s.example/channels", text)

    assert "Set K3S_VERSION" in failure.value.cure


def test_images_are_not_downloaded_for_a_machine_that_has_them(tmp_path, machine):
    source, shell = Source(tmp_path), machine()
    shell.files.provide(f"{FOLDER}/{IMAGES}", b"its own")

    assert source.releases.copy_missing_images_to(shell, "a", VERSION) is False

    assert (source.asked, shell.files.read(f"{FOLDER}/{IMAGES}")) == ([], b"its own")

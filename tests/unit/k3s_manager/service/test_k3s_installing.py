"""Installing k3s on a machine: verified files, a clean environment, and copying the binary if needed."""

from __future__ import annotations

import hashlib
import threading
from collections.abc import Mapping
from io import BytesIO
from typing import BinaryIO

import pytest
import yaml

from homelab.errors import NodeFailed, Refused
from homelab.k3s_manager.cluster.server import REGISTRIES
from homelab.k3s_manager.flags.shared_config import SharedServerConfig
from homelab.k3s_manager.service.download import BINARY, ReleaseDownloader
from homelab.k3s_manager.service.install import (
    CONFIG,
    JoinConfig,
    install_k3s,
    renew_token,
    replace_label,
    update_config,
)
from homelab.k3s_manager.service.install import SCRIPT as INSTALL_SCRIPT
from homelab.model.settings import K3sConfig, Role, Secret
from support.fake_shell import FakeShell, FileShell, done

VERSION = "v1.33.5+k3s1"
IMAGES = "k3s-airgap-images-amd64.tar.zst"
SCRIPT = "#!/bin/sh\n# INSTALL_K3S_EXEC\n"
ORDER = JoinConfig("a", Role.AGENT, "https://192.0.2.1:6443", Secret("K10x::y"), VERSION, SCRIPT, {})


FILE = b"file"


class OneFile:
    """A cache that holds the same file under each name."""

    def text(self, _):
        return ""

    def save_text(self, *_):
        pass

    def downloaded(self, *_: str) -> BinaryIO:
        return BytesIO(FILE)


@pytest.fixture
def installed():
    """The machine after the installation, whose script ends as given."""

    def install(script=None, *, is_airgapped=False, left=(), join_config=ORDER, say=lambda _: None):
        def respond(line, _):
            if " env -i " in line:
                return script or done()
            if "systemctl" in line:
                return done()
            return {
                "uname -m": done("x86_64\n"),
                f"sudo -n {BINARY} --version": done(f"k3s version {VERSION} (1)\n"),
            }.get(line)

        shell = FileShell(respond)
        for path in left:
            shell.files.provide(path, b"from before")
        config = K3sConfig((), None, "https://k3s.example/i.sh", None, is_airgapped=is_airgapped)
        sha256 = hashlib.sha256(FILE).hexdigest()
        sums = f"{sha256}  k3s\n{sha256}  {IMAGES}\n"
        releases = ReleaseDownloader(config, OneFile(), lambda *_: sums, say, lambda _: None, threading.Semaphore(1))
        install_k3s(shell, join_config, releases)
        return shell

    return install


def test_script_runs_in_a_clean_environment_and_no_command_contains_a_secret(installed):
    shell = installed()

    assert shell.files.read(INSTALL_SCRIPT).decode() == SCRIPT
    assert b"K10x" in shell.files.read(CONFIG)
    assert [shell.files.entry(path).mode for path in (INSTALL_SCRIPT, CONFIG)] == [0o600, 0o600]
    assert [line for line in shell.commands if " env -i " in line] == [
        "sudo -n env -i PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin INSTALL_K3S_EXEC=agent "
        "INSTALL_K3S_SKIP_DOWNLOAD=true INSTALL_K3S_SKIP_START=true INSTALL_K3S_SKIP_SELINUX_RPM=true "
        "sh /var/lib/homelab/install-k3s.sh"
    ]
    assert not any("K10x" in line for line in shell.commands)


@pytest.mark.parametrize("is_airgapped", [False, True])
def test_machine_downloads_nothing(installed, is_airgapped):
    shell = installed(is_airgapped=is_airgapped)

    folder = "/var/lib/rancher/k3s/agent/images"
    assert set(shell.files.sizes()) == {
        CONFIG, INSTALL_SCRIPT, BINARY, *([f"{folder}/{IMAGES}"] if is_airgapped else [])
    }  # fmt: skip
    assert not any("curl" in line for line in shell.commands)


def test_partial_files_of_an_earlier_version_are_removed(installed):
    shell = installed(left=[f"{CONFIG}.new", f"{BINARY}.new"])

    assert set(shell.files.sizes()) == {CONFIG, INSTALL_SCRIPT, BINARY}


def test_failing_script_is_reported_with_its_output(installed) -> None:
    with pytest.raises(NodeFailed, match="exit code 3: no systemd"):
        installed(done(stderr="no systemd", exit_code=3))


@pytest.mark.parametrize(
    ("before", "kept"),
    [("flannel-backend: none\n", {"flannel-backend": "none"}), (None, {})],
    ids=["settings", "no-file"],
)
def test_machine_that_joins_again_keeps_its_settings(before: str | None, kept: dict[str, str]) -> None:
    shell = joined({CONFIG: before} if before else {})

    renew_token(shell, ORDER, "k3s-agent")

    told = {"server": ORDER.server_url, "token": "K10x::y", "node-name": "a"}
    assert yaml.safe_load(shell.files.read(CONFIG)) == {**kept, **told}


def joined(texts: Mapping[str, str]) -> FileShell:
    """A machine with these files."""
    shell = FileShell(lambda line, _: done() if "systemctl" in line else None)
    for path, text in texts.items():
        shell.files.provide(path, text.encode(), mode=0o600)
    return shell


@pytest.mark.parametrize(
    ("before", "after"),
    [
        ("K3S_TOKEN='old'\nHTTPS_PROXY=p\nK3S_URL=https://old:6443\n", "HTTPS_PROXY=p\n"),
        (" export K3S_TOKEN_FILE=/old", ""),
        ("K3S_TOKENS=x\n#K3S_URL=y\n", "K3S_TOKENS=x\n#K3S_URL=y\n"),
    ],
    ids=["some", "all", "none"],
)
def test_service_environment_from_an_earlier_join_is_removed(before: str, after: str) -> None:
    path = "/etc/systemd/system/k3s-agent.service.env"
    shell = joined({path: before})

    renew_token(shell, ORDER, "k3s-agent")

    assert (shell.files.read(path).decode(), shell.files.entry(path).mode) == (after, 0o600)
    assert any(path in line for line in shell.commands if " mv " in line) == (before != after)
    assert not any("old" in line for line in shell.commands)


def test_settings_that_cannot_be_read_are_not_written_over() -> None:
    shell = FakeShell(lambda *_: done(stderr="cat: Input/output error\n", exit_code=1))

    with pytest.raises(Refused, match=r"config\.yaml cannot be read: cat: Input/output error"):
        renew_token(shell, ORDER, "k3s-agent")

    assert set(shell.commands) == {"sudo -n cat /etc/rancher/k3s/config.yaml"}


WITH_REGISTRIES = ORDER._replace(registries=Secret("mirrors: {}\n"))


def test_own_registries_file_of_the_machine_is_kept_under_another_name(installed) -> None:
    said: list[str] = []

    shell = installed(left=[REGISTRIES], join_config=WITH_REGISTRIES, say=said.append)

    assert shell.files.read(REGISTRIES) == b"mirrors: {}\n"
    assert shell.files.read(f"{REGISTRIES}.saved-1") == b"from before"
    assert f"keeping its own registries.yaml as {REGISTRIES}.saved-1" in said


def test_registries_of_the_server_are_not_copied_if_env_names_a_file(installed) -> None:
    inherited = SharedServerConfig(registries=Secret("configs: {}\n"))

    shell = installed(join_config=WITH_REGISTRIES._replace(inherited=inherited))

    assert shell.files.read(REGISTRIES) == b"mirrors: {}\n"
    assert not shell.files.exists(f"{REGISTRIES}.saved-1")


def test_server_with_an_external_datastore_joins_again_without_a_server_address() -> None:
    shell = joined({CONFIG: "server: https://old:6443\ndatastore-endpoint: postgres://db\n"})

    renew_token(shell, ORDER._replace(role=Role.SERVER, server_url=""), "k3s")

    settings = yaml.safe_load(shell.files.read(CONFIG))
    assert settings == {"datastore-endpoint": "postgres://db", "token": "K10x::y", "node-name": "a"}


@pytest.mark.parametrize("text", ["{debug: true, token: old}\n", "debug: true\ntoken: >\n  old\n"])
def test_config_that_cannot_be_edited_line_by_line_keeps_its_other_settings(text: str) -> None:
    shell = joined({CONFIG: text})

    update_config(shell, {"token": "new"})

    assert yaml.safe_load(shell.files.read(CONFIG)) == {"debug": True, "token": "new"}


def test_no_config_is_created_to_replace_a_label() -> None:
    shell = joined({})

    replace_label(shell, "zone=pve1", "zone=pve2")

    assert not shell.files.exists(CONFIG)

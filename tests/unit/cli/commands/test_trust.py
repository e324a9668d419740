"""Trusting certificates and host keys: the store, the prompts and the decisions."""

from __future__ import annotations

import os
import signal
import socket
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from unittest.mock import Mock

import asyncssh
import pytest

from homelab.cli.commands import trust
from homelab.cli.commands.trust import IdentityChecks, TrustEndpoint, TrustReview, TrustStatus
from homelab.clients.proxmox.connection import NodeConnection
from homelab.clients.proxmox.transport import ChangedCertificate
from homelab.clients.ssh.host_keys import HostKey, PresentedKey
from homelab.clients.ssh.options import SshSettings
from homelab.clients.ssh.shell import CheckedKey, Shell, SshPool
from homelab.context.prompts import Prompter
from homelab.context.trust import TrustManager
from homelab.errors import ChangedIdentity, HomelabError, Unreachable
from homelab.model.settings import ApiConfig, ApiToken, Secret, Via
from homelab.report import Report
from homelab.runtime.clock import handle_termination_signals, start_thread
from homelab.state.trust_store import TrustStore
from support.changes import replace
from support.fake_transport import FakeTransport, Turns
from support.https_server import HttpsServer, https_server, json_reply
from support.ssh_server import SshServer, ssh_server
from unit.builders import CONFIG, NODE

ONE, OTHER = "AA:" * 31 + "01", "AA:" * 31 + "02"
TOKEN = ApiToken("svc@pve", "home", Secret("canary"))


@pytest.fixture
def store(tmp_path: Path) -> TrustStore:
    return TrustStore(tmp_path / "trust")


@pytest.fixture
def server(tmp_path: Path) -> Iterator[HttpsServer]:
    with https_server(tmp_path, lambda _: json_reply("yes")) as running:
        yield running


class Person(Prompter):
    """Gives these answers, and counts the questions."""

    def __init__(self, *answers: bool) -> None:
        super().__init__(Report())
        object.__setattr__(self, "left", list(answers))

    left: list[bool]

    @property
    def can_prompt(self) -> bool:
        return True

    def agreed(self, lines: object, question: str) -> bool:
        assert lines
        assert question
        return self.left.pop(0)


# --- what is stored --------------------------------------------------------------------------------------------------


def test_newly_trusted_value_replaces_the_previous_one(store: TrustStore) -> None:
    store.save_certificate("PVE1", 8006, ONE)
    store.save_certificate("pve1", 8006, OTHER)
    for key in ("ssh-ed25519 old", "ssh-rsa kept", "ssh-ed25519 new"):
        store.keep_host_key("pve1", key)
    store.keep_host_key("pve2", "ssh-ed25519 old")

    assert (store.certificate("pve1", 8006), store.certificate("pve1", 22)) == (OTHER, None)
    lines = ["pve1 ssh-rsa kept", "pve1 ssh-ed25519 new", "pve2 ssh-ed25519 old"]
    assert store.known_hosts.read_text().splitlines() == lines
    assert {path.stat().st_mode & 0o777 for path in (store.directory, *store.directory.iterdir())} == {0o700, 0o600}


@pytest.mark.parametrize("text", ["", "[]", "not JSON"])
def test_store_that_cannot_be_understood_trusts_nothing_and_says_so(store: TrustStore, text: str) -> None:
    assert store.read_problem() is None
    store.save_certificate("pve1", 8006, ONE)
    assert store.read_problem() is None
    (store.directory / "certificates.json").write_text(text)

    assert store.certificate("pve1", 8006) is None
    doubt = store.read_problem()
    assert f"{store.directory}/certificates.json: the file is damaged or has an unknown format" in str(doubt)
    assert doubt and f"rm {store.directory}/certificates.json" in doubt.cure


@pytest.mark.parametrize("name", ["certificates.json", "known_hosts"])
def test_store_that_cannot_be_read_trusts_nothing_and_says_so(store: TrustStore, name: str) -> None:
    (store.directory / name).mkdir(parents=True)

    assert store.certificate("pve1", 8006) is None
    assert f"{store.directory / name}: Is a directory" in str(store.read_problem())


def test_store_that_cannot_be_written_is_an_error(tmp_path: Path) -> None:
    (tmp_path / "file").write_text("")

    with pytest.raises(HomelabError, match="state directory"):
        TrustStore(tmp_path / "file" / "trust").save_certificate("pve1", 8006, ONE)


# --- who is asked ----------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("typed", [b"\xff\n", b""])
def test_invalid_answer_means_no(monkeypatch: pytest.MonkeyPatch, typed: bytes) -> None:
    with typing(monkeypatch, typed) as writer:
        os.close(writer)
        assert not Prompter(Report()).agreed(["line"], "question?")


def test_interrupt_cancels_the_prompt_and_all_later_ones(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    answers: list[bool] = []
    with typing(monkeypatch, b"") as writer, handle_termination_signals():
        answered = start_thread(lambda: answers.append(Prompter(Report()).agreed(["line"], "question?")), "asking")
        with pytest.raises(KeyboardInterrupt):
            signal.raise_signal(signal.SIGINT)
        assert answered.wait(5)
        capsys.readouterr()
        assert not Prompter(Report()).agreed(["line"], "another question?")
        os.close(writer)
    assert answers == [False]
    assert capsys.readouterr().err == ""


@contextmanager
def typing(patch: pytest.MonkeyPatch, typed: bytes) -> Iterator[int]:
    """Replace stdin with a pipe that contains this text, and provide its other end."""
    reader, writer = os.pipe()
    os.write(writer, typed)
    with os.fdopen(reader, encoding="utf-8") as stdin:
        patch.setattr(sys, "stdin", stdin)
        yield writer


def test_prompting_is_impossible_without_standard_input(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sys, "stdin", None)

    assert not Prompter(Report()).can_prompt


def test_certificate_is_asked_about_once(store: TrustStore) -> None:
    person = Person(False, True)
    identities = TrustManager(store, person)

    assert [identities.confirm_certificate("pve1", 8006, ONE) for _ in range(2)] == [False, False]
    assert [identities.confirm_certificate("pve1", 8006, OTHER) for _ in range(2)] == [True, True]
    assert person.left == []


def test_unstorable_certificate_is_trusted_only_if_the_node_confirmed_it(tmp_path: Path) -> None:
    (tmp_path / "file").write_text("")
    identities = TrustManager(TrustStore(tmp_path / "file" / "trust"), Person(True, True))

    assert not identities.confirm_certificate("pve1", 8006, ONE)
    assert not identities.confirm_host_key(PresentedKey("pve1", 22, "pve1", HostKey.parse(_line("ssh-ed25519"))))
    identities.store_certificate("pve1", 8006, ONE)
    assert identities.certificate("pve1", 8006) == ONE


def test_disabled_prompts_ask_nothing(store: TrustStore) -> None:
    shown = PresentedKey("pve1", 22, "pve1", HostKey("ssh-ed25519", "AAAA"))

    assert not TrustManager(store).confirm_host_key(shown)
    assert not TrustManager(store).confirm_certificate("pve1", 8006, ONE)


def test_suggested_file_matches_the_key_type() -> None:
    kinds = ("ssh-ed25519", "ssh-rsa", "ecdsa-sha2-nistp256")

    assert [HostKey(kind, "").file.split("_")[2] for kind in kinds] == ["ed25519", "rsa", "ecdsa"]


def test_key_of_another_type_is_shown_as_a_change(store: TrustStore) -> None:
    shown, known = HostKey.parse(_line("ecdsa-sha2-nistp256")), HostKey.parse(_line("ssh-ed25519"))
    checked = CheckedKey(PresentedKey("pve1", 22, "pve1", shown, (known,)), ChangedIdentity("SSH to pve1"))

    presented = IdentityChecks(CONFIG, store).host_key(Mock(spec=Shell, where="pve1", host_key=lambda: checked))

    assert presented.trust_status is TrustStatus.CHANGED
    assert f"  before: ssh-ed25519 {known.fingerprint}" in presented.lines


# --- certificates on the wire ----------------------------------------------------------------------------------------


@pytest.mark.parametrize("first", ["call", "root"])
def test_node_that_changed_is_not_asked_again_on_either_transport(first: str) -> None:
    changed = ChangedCertificate("API https://pve1:8006", "its certificate has changed", "compare")
    api = FakeTransport({"GET /version": changed})
    ssh = FakeTransport({"GET /version": "ssh"})
    ssh.unreachable = changed if first == "root" else None
    link = NodeConnection("pve1", api, ssh, Via.AUTO, lambda *_: pytest.fail("switched"))

    for _ in range(2):
        with pytest.raises(ChangedIdentity, match="has changed"):
            link.call("GET", "/version") if first == "call" else link.root
    with pytest.raises(ChangedIdentity):
        link.call("GET", "/version")
    assert len(api.calls) == (1 if first == "call" else 0)
    assert ssh.calls == []


# --- what a machine shows --------------------------------------------------------------------------------------------


def test_certificate_is_judged_by_pin_then_ca_then_answer(server: HttpsServer, store: TrustStore) -> None:
    def judged(
        ca_bundle: Path | None = None, pin: str | None = None, *, is_own: bool = True
    ) -> tuple[TrustStatus, str]:
        node = replace(NODE, number=2, fingerprint=pin)
        config = replace(CONFIG, nodes=(node,), api=ApiConfig(TOKEN, ca_bundle))
        shown = IdentityChecks(config, store).certificate("127.0.0.1", server.port, node if is_own else None)
        assert shown.value == server.fingerprint
        return shown.trust_status, shown.by

    assert judged(pin=server.fingerprint) == (TrustStatus.TRUSTED, "PROXMOX_FINGERPRINT_2")
    assert judged(pin=server.fingerprint, is_own=False) == (TrustStatus.TRUSTED, "PROXMOX_FINGERPRINT_2")
    assert judged(server.ca_bundle, ONE) == (TrustStatus.REFUSED, "it does not match PROXMOX_FINGERPRINT_2")
    assert judged(server.ca_bundle, ONE, is_own=False) == (TrustStatus.TRUSTED, "PROXMOX_CA_BUNDLE")
    assert judged()[0] is TrustStatus.NEW
    store.save_certificate("127.0.0.1", server.port, ONE)
    assert judged() == (TrustStatus.CHANGED, f"changed from {ONE}")
    store.save_certificate("127.0.0.1", server.port, server.fingerprint)
    assert judged() == (TrustStatus.TRUSTED, "confirmed earlier")


def test_port_without_tls_is_reported(store: TrustStore) -> None:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        port = listener.getsockname()[1]
        listener.close()
        with pytest.raises(Unreachable, match="connection refused"):
            IdentityChecks(CONFIG, store).certificate("127.0.0.1", port, None)


async def _silent(process: asyncssh.SSHServerProcess[bytes]) -> None:
    process.exit(0)


def test_host_key_is_shown_without_logging_in(tmp_path: Path, store: TrustStore) -> None:
    with ssh_server(tmp_path / "key", _silent) as server:
        doors = IdentityChecks(CONFIG, store)
        with _shells(tmp_path, "") as shells:
            shown = doors.host_key(shells.node("127.0.0.1", server.port))
            assert (shown.trust_status, shown.value, shown.by) == (
                TrustStatus.NEW,
                server.host_key_line,
                "not in known_hosts",
            )
        for line, trust_status in _standings(server):
            with _shells(tmp_path, line) as shells:
                assert doors.host_key(shells.node("127.0.0.1", server.port)).trust_status is trust_status
    assert server.commands == []


def _standings(server: SshServer) -> list[tuple[str, TrustStatus]]:
    name, other = f"[127.0.0.1]:{server.port}", _line("ssh-ed25519")
    return [
        (server.known_hosts_line, TrustStatus.TRUSTED),
        (f"{name} {other}\n", TrustStatus.CHANGED),
        (f"@revoked {server.known_hosts_line}", TrustStatus.REFUSED),
    ]


def test_machine_that_shows_no_host_key_is_a_problem(tmp_path: Path, store: TrustStore) -> None:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        port = listener.getsockname()[1]
    with _shells(tmp_path, "") as shells, pytest.raises(Unreachable, match="refused"):
        IdentityChecks(CONFIG, store).host_key(shells.node("127.0.0.1", port))


def _shells(folder: Path, known: str) -> SshPool:
    path = folder / "hosts"
    path.write_text(known)
    return SshPool(SshSettings("root", folder / "key", path, folder))


def _line(kind: str) -> str:
    return str(asyncssh.generate_private_key(kind).export_public_key().decode())


# --- the review of all machines --------------------------------------------------------------------------------------

ENDPOINT = TrustEndpoint("pve1", 8006, 22, NODE)


@pytest.fixture
def review(store, monkeypatch):
    """The review of a host on which only the API listens, with a certificate that nobody has confirmed."""
    monkeypatch.setattr(sys, "stdin", None)
    monkeypatch.setattr(trust, "find_listening", lambda _: {("pve1", 8006)})
    monkeypatch.setattr(trust.tls, "fetch_fingerprint", lambda *_: ONE)
    monkeypatch.setattr(trust.tls, "find_ca_error", lambda *_: "it is self-signed")
    return TrustReview(CONFIG, Via.AUTO, Report(), Mock(), store)


def test_host_key_that_cannot_be_fetched_fails_the_review(review, monkeypatch, capsys):
    monkeypatch.setattr(trust, "find_listening", lambda _: {("pve1", 22)})
    review.shells.node.return_value.host_key.side_effect = Unreachable("SSH to pve1 failed", "connection reset")

    review.check([ENDPOINT])

    assert review.finish() == 1
    assert capsys.readouterr() == ("", "error: SSH to pve1 failed: connection reset\n")


def test_certificate_that_cannot_be_fetched_fails_the_review(review, monkeypatch, capsys):
    monkeypatch.setattr(trust.tls, "fetch_fingerprint", Mock(side_effect=OSError("Connection reset")))

    review.check([ENDPOINT])

    assert review.finish() == 1
    assert "cannot reach the API at pve1 port 8006: connection reset" in capsys.readouterr().err


def test_certificate_of_a_host_whose_key_has_changed_is_refused_without_a_question(review, monkeypatch, capsys):
    changed = ChangedIdentity("SSH to pve1 failed", "its host key has changed")
    monkeypatch.setattr(trust, "is_node_certificate", Mock(side_effect=changed))
    monkeypatch.setattr(trust, "Prompter", lambda _: Person())

    review.check([ENDPOINT])

    assert review.finish() == 1
    assert "NOT TRUSTED: its host key has changed" in capsys.readouterr().out
    assert review.store.certificate("pve1", 8006) is None


def test_declined_certificate_is_not_stored_and_can_be_confirmed_later(review, monkeypatch, capsys):
    monkeypatch.setattr(trust, "is_node_certificate", lambda *_: None)
    monkeypatch.setattr(trust, "Prompter", lambda _: Person(False))

    review.check([ENDPOINT])

    assert review.finish() == 1
    assert "Then run this again and answer y" in capsys.readouterr().err
    assert review.store.certificate("pve1", 8006) is None


def test_no_further_host_is_reviewed_for_a_named_vm_if_the_vms_cannot_be_listed(review, monkeypatch):
    members = [
        {"type": "node", "name": f"pve{number}", "ip": f"192.0.2.{number}", "online": 1, "local": int(number == 1)}
        for number in (1, 2)
    ]
    migrated = [{"type": "qemu", "vmid": 107, "node": "pve2", "name": NODE.vm_name}]
    listings = Turns(migrated, Unreachable("SSH to pve1 failed", "connection reset"))
    ssh = FakeTransport({"GET /cluster/status": members, "GET /cluster/resources": listings})
    monkeypatch.setattr(trust, "SshTransport", lambda *_: ssh)
    monkeypatch.setattr(trust, "is_node_certificate", lambda *_: True)
    review.check([ENDPOINT])
    review.config = replace(
        review.config, request=review.config.request._replace(only_numbers=frozenset({NODE.number}))
    )

    assert [endpoint.host for endpoint in review.discover_hosts_without_block()] == ["192.0.2.2"]
    assert review.discover_hosts_without_block() == []

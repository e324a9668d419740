"""The Kubernetes API client on real sockets: verifying the server and interpreting responses."""

from __future__ import annotations

import tempfile
from pathlib import Path
from unittest.mock import Mock

import pytest
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import ec

from homelab.clients import kubernetes
from homelab.clients.kubeconfig import Credentials
from homelab.clients.kubernetes import KubernetesApi, UntrustedServer
from homelab.errors import HomelabError, Refused, Undecided, Unreachable
from homelab.model.settings import Secret
from homelab.runtime.clock import Clock
from pvelab.network.certs import cluster_authority, node_certificate
from support.https_server import Asked, HttpsServer, Reply, https_server, text_reply

PATH = "/api/v1/nodes"
BUSY = text_reply("storage is (re)initializing", "429 Too Many Requests", "Retry-After: 1\r\n")


def ok(_: Asked) -> Reply:
    return text_reply('{"items": []}')


def url(server: HttpsServer) -> str:
    return f"https://127.0.0.1:{server.port}"


def with_token(server: HttpsServer) -> Credentials:
    return Credentials(Path("kubeconfig"), server.ca_bundle.read_text(), token=Secret("canary"))


def test_server_of_the_cluster_is_asked_with_the_token_over_one_connection(tmp_path: Path) -> None:
    with https_server(tmp_path, ok) as server:
        api = KubernetesApi(with_token(server))
        assert [api.get(url(server), PATH) for _ in range(2)] == ['{"items": []}'] * 2

    assert {(asked.path, asked.headers["authorization"]) for asked in server.asked} == {(PATH, "Bearer canary")}
    assert server.connections == 1


def test_server_of_another_cluster_is_asked_nothing(tmp_path: Path) -> None:
    other = Credentials(Path("kubeconfig"), cluster_authority().certificate_pem.decode(), token=Secret("canary"))

    with https_server(tmp_path, ok) as server, pytest.raises(UntrustedServer) as refused:
        KubernetesApi(other).get(url(server), PATH)

    assert server.asked == []
    assert refused.value.why == "its certificate does not match the CA in the kubeconfig kubeconfig"


def test_server_whose_certificate_is_from_a_public_authority_is_asked_nothing(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    other = Credentials(Path("kubeconfig"), cluster_authority().certificate_pem.decode(), token=Secret("canary"))

    with https_server(tmp_path, ok) as server, pytest.raises(UntrustedServer):
        monkeypatch.setenv("SSL_CERT_FILE", str(server.ca_bundle))
        KubernetesApi(other).get(url(server), PATH)

    assert server.asked == []


@pytest.mark.parametrize(
    ("reply", "kind", "why"),
    [
        (text_reply("no", "403 Forbidden"), Refused, "it answered 403 to the user of the kubeconfig kubeconfig"),
        (text_reply("", "302 Found", "Location: https://127.0.0.1:1/\r\n"), Refused, "it answered 302"),
        (Reply(b"", "hang"), Undecided, "the connection was established, but the response timed out"),
        (Reply(b"", "close"), Unreachable, "the server does not respond"),
    ],
)
def test_unexpected_responses_yield_nothing(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, reply: Reply, kind: type[HomelabError], why: str
) -> None:
    monkeypatch.setattr(kubernetes, "READ_TIMEOUT_S", 0.2)

    with https_server(tmp_path, lambda _: reply) as server, pytest.raises(kind) as refused:
        KubernetesApi(with_token(server)).get(url(server), PATH)

    assert why in refused.value.why
    assert "canary" not in str(refused.value)


def test_server_that_is_filling_its_cache_is_asked_again(tmp_path: Path) -> None:
    replies, clock = iter([BUSY, text_reply("{}")]), Mock(spec=Clock)

    with https_server(tmp_path, lambda _: next(replies)) as server:
        assert KubernetesApi(with_token(server), clock).get(url(server), PATH) == "{}"

    clock.sleep.assert_called_once_with(1)


def test_server_that_stays_busy_is_not_blamed_on_the_kubeconfig(tmp_path: Path) -> None:
    with https_server(tmp_path, lambda _: BUSY) as server, pytest.raises(Refused) as refused:
        KubernetesApi(with_token(server), Mock(spec=Clock)).get(url(server), PATH)

    assert len(server.asked) == 4
    assert refused.value.cure == "Try again in a minute."


def test_token_that_is_invalid_in_a_header_only_disables_api_access(tmp_path: Path) -> None:
    with https_server(tmp_path, ok) as server, pytest.raises(Unreachable) as refused:
        KubernetesApi(with_token(server)._replace(token=Secret("canary\n"))).get(url(server), PATH)

    assert "canary" not in str(refused.value)


def test_certificate_and_key_are_not_left_on_disk(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    place = tmp_path / "tmp"
    place.mkdir()
    monkeypatch.setattr(tempfile, "tempdir", str(place))
    issued = node_certificate(cluster_authority(), "me", "example.test", "192.0.2.1")
    certificate, key = (path.read_text() for path in issued.write(tmp_path, "me"))

    with https_server(tmp_path, ok) as server:
        access = Credentials(Path("kubeconfig"), server.ca_bundle.read_text(), certificate, Secret(key))
        KubernetesApi(access).get(url(server), PATH)

    assert list(place.iterdir()) == []


def locked_key() -> str:
    private = ec.generate_private_key(ec.SECP256R1())
    return private.private_bytes(
        serialization.Encoding.PEM,
        serialization.PrivateFormat.PKCS8,
        serialization.BestAvailableEncryption(b"passphrase"),
    ).decode()


def test_credentials_that_tls_cannot_read_are_reported_without_a_passphrase_prompt(tmp_path: Path) -> None:
    issued = node_certificate(cluster_authority(), "me", "example.test", "192.0.2.1")
    certificate = issued.write(tmp_path, "me")[0].read_text()
    authority = cluster_authority().certificate_pem.decode()

    for access in (
        Credentials(Path("kubeconfig"), "no certificate", token=Secret("canary")),
        Credentials(Path("kubeconfig"), authority, "no certificate", Secret("no key")),
        Credentials(Path("kubeconfig"), authority, certificate, Secret(locked_key())),
    ):
        with pytest.raises(HomelabError) as refused:
            KubernetesApi(access).get("https://127.0.0.1:1", PATH)
        assert str(refused.value) == ("cannot use the kubeconfig kubeconfig: it contains an invalid certificate or key")


def test_response_beyond_the_limit_is_dropped(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(kubernetes, "MAX_RESPONSE_BYTES", 5)

    with https_server(tmp_path, ok) as server, pytest.raises(Undecided, match="is larger than"):
        KubernetesApi(with_token(server)).get(url(server), PATH)

"""Notifications retry a connection, and they and downloads trust the CA in REQUESTS_CA_BUNDLE."""

import ssl

import pytest
from cryptography import x509
from urllib3.util import connection, create_urllib3_context

from homelab.clients import http
from pvelab.network.certs import cluster_authority
from support.https_server import Reply, https_server, text_reply

OK = text_reply("fine", headers="")


@pytest.fixture
def replies():
    return [OK]


@pytest.fixture
def server(tmp_path, monkeypatch, replies):
    """A server with a home-made CA, which is checked as strictly as Python 3.13 does by default."""

    def create_strict_context(**options):
        context = create_urllib3_context(**options)
        context.verify_flags |= ssl.VERIFY_X509_STRICT
        return context

    def add_unless_key_usage(builder, extension, critical):  # `openssl req -x509` leaves it out too
        return builder if isinstance(extension, x509.KeyUsage) else add_extension(builder, extension, critical)

    add_extension = x509.CertificateBuilder.add_extension
    monkeypatch.setattr(x509.CertificateBuilder, "add_extension", add_unless_key_usage)
    for module in ("urllib3.connection", "homelab.clients.http_session"):
        monkeypatch.setattr(f"{module}.create_urllib3_context", create_strict_context)
    monkeypatch.setattr("homelab.clients.http_session.BACKOFF_S", 0)
    monkeypatch.setenv("no_proxy", "*")
    with https_server(tmp_path, lambda _: replies[0]) as server:
        monkeypatch.setenv("REQUESTS_CA_BUNDLE", str(server.ca_bundle))
        yield server


def url_of(server, scheme="https"):
    return f"{scheme}://127.0.0.1:{server.port}/topic"


def refuse_connections(monkeypatch, count):
    """Refuse the first connections, and return the list of all attempts."""
    attempts = []
    connect = connection.create_connection

    def attempt(address, *arguments, **options):
        attempts.append(address)
        if len(attempts) <= count:
            raise ConnectionRefusedError("Connection refused")
        return connect(address, *arguments, **options)

    monkeypatch.setattr(connection, "create_connection", attempt)
    return attempts


def test_message_arrives_once_after_two_refused_connections(server, monkeypatch):
    refuse_connections(monkeypatch, 2)

    assert http.send("POST", url_of(server), data=b"hello") is None
    assert [asked.body for asked in server.asked] == [b"hello"]


@pytest.mark.parametrize("scheme", ["http", "https", "HTTPS"])
def test_message_is_given_up_after_three_refused_connections(server, monkeypatch, scheme):
    attempts = refuse_connections(monkeypatch, 3)

    assert http.send("POST", url_of(server, scheme)).why == "Connection refused"
    assert len(attempts) == 3


@pytest.mark.parametrize("method", ["GET", "POST"])
@pytest.mark.parametrize("replies", [[Reply(then="close")], [text_reply("", "429 Slow down", "Retry-After: 1\r\n")]])
def test_message_that_reached_the_server_is_not_sent_again(server, method):
    assert http.send(method, url_of(server)).why != ""
    assert len(server.asked) == 1


def test_home_made_ca_is_trusted_for_messages_and_downloads(server):
    assert http.send("POST", url_of(server)) is None
    assert http.fetch_prefix(url_of(server), 4).content == b"fine"


@pytest.mark.parametrize("has_bundle", [True, False])
def test_certificate_from_another_ca_is_refused(server, monkeypatch, has_bundle):
    server.ca_bundle.write_bytes(cluster_authority().certificate_pem)
    if not has_bundle:
        monkeypatch.delenv("REQUESTS_CA_BUNDLE")

    assert http.send("POST", url_of(server)).why != ""
    with pytest.raises(http.DownloadFailed, match="not trusted"):
        http.fetch_prefix(url_of(server), 4)
    assert server.asked == []


def test_missing_bundle_fails_a_download_with_the_name_of_its_variable(server):
    server.ca_bundle.unlink()

    with pytest.raises(http.DownloadFailed) as failure:
        http.fetch_prefix(url_of(server), 4)

    assert "REQUESTS_CA_BUNDLE" in failure.value.cure

"""The trusted CAs follow the current content of the bundle."""

from __future__ import annotations

import ssl
from pathlib import Path

import pytest

from homelab.clients.proxmox.tls import ca_context, parse_fingerprints
from homelab.errors import Misunderstood
from pvelab.network.certs import cluster_authority


def test_a_bundle_is_loaded_once_for_all_nodes(tmp_path: Path) -> None:
    bundle = tmp_path / "pve-root-ca.pem"
    bundle.write_bytes(cluster_authority().certificate_pem)

    assert ca_context(bundle) is ca_context(bundle)


def test_a_bundle_that_was_replaced_is_read_again(tmp_path: Path) -> None:
    bundle = tmp_path / "pve-root-ca.pem"
    bundle.write_bytes(cluster_authority().certificate_pem)
    before = ca_context(bundle).get_ca_certs(binary_form=True)
    bundle.write_bytes(cluster_authority().certificate_pem)

    after = ca_context(bundle).get_ca_certs(binary_form=True)

    assert len(after) == 1
    assert after != before


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16", "cp1252"])
def test_bundle_that_was_saved_on_windows_trusts_only_its_own_authority(tmp_path: Path, encoding: str) -> None:
    pem = cluster_authority().certificate_pem.decode()
    bundle = tmp_path / "pve-root-ca.pem"
    bundle.write_text(f"# Küche\n{pem}", encoding=encoding, newline="\r\n")

    assert ca_context(bundle).get_ca_certs(binary_form=True) == [ssl.PEM_cert_to_DER_cert(pem)]


@pytest.mark.parametrize(
    ("content", "why"),
    [(b"", "it is empty"), (b"\xff\xfe", "it is empty"), (b"# soon\n", "no start line"), (b"\0\0", "not UTF-8")],
)
def test_bundle_that_has_lost_its_certificates_does_not_fall_back_to_the_public_cas(
    tmp_path: Path, content: bytes, why: str
) -> None:
    bundle = tmp_path / "pve-root-ca.pem"
    bundle.write_bytes(content)

    with pytest.raises(OSError, match=why):
        ca_context(bundle)


def test_bundle_is_exempt_from_strict_x509_checks(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    plain = ssl.create_default_context

    def strict(**given: str) -> ssl.SSLContext:
        context = plain(**given)  # type: ignore[arg-type]
        context.verify_flags |= ssl.VERIFY_X509_STRICT
        return context

    monkeypatch.setattr(ssl, "create_default_context", strict)
    bundle = tmp_path / "pve-root-ca.pem"
    bundle.write_bytes(cluster_authority().certificate_pem)

    assert not ca_context(bundle).verify_flags & ssl.VERIFY_X509_STRICT


def test_without_a_bundle_the_usual_authorities_are_trusted() -> None:
    assert ca_context(None) is ca_context(None)
    assert len(ca_context(None).get_ca_certs()) > 10


def test_damaged_certificate_of_a_node_is_reported_with_the_command_to_regenerate_it() -> None:
    with pytest.raises(Misunderstood, match="it is damaged") as failed:
        parse_fingerprints(f"{ssl.PEM_HEADER}\nMIIFz\n{ssl.PEM_FOOTER}\n")

    assert failed.value.cure.endswith("pvecm updatecerts -f")

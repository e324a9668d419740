"""Hashes of a cluster's CA, which identify the cluster and appear in its join tokens."""

import base64
import binascii
import hashlib
import re
import textwrap

CERTIFICATE = re.compile(r"-----BEGIN CERTIFICATE-----(.*?)-----END CERTIFICATE-----", re.DOTALL)


def token_hashes(pem: str) -> frozenset[str]:
    """Return the CA hashes that a join token (`K10<hash>::...`) may contain. Empty if `pem` has no certificate.

    For a single certificate, k3s hashes the PEM text as it is served. For a bundle, it hashes the root certificate,
    which can be any except the first. Source: k3s, pkg/clientaccess/token.go, hashCA.
    """
    digests = _fingerprints(pem)
    if len(digests) == 1:
        return frozenset({hashlib.sha256(pem.encode()).hexdigest()})
    return frozenset(digests[1:])


def cluster_ids(pem: str) -> tuple[str, ...]:
    """Return all hashes that identify a cluster with this CA: the one in its tokens, then those of its certificates.

    They do not depend on line breaks in `pem`.
    """
    digests = _fingerprints(pem)
    if len(digests) != 1:
        return tuple(reversed(digests))

    # The token of a single certificate has the hash of its PEM text, so restore the standard line breaks.
    lines = textwrap.wrap("".join(CERTIFICATE.findall(pem)[0].split()), 64)
    text = "\n".join(["-----BEGIN CERTIFICATE-----", *lines, "-----END CERTIFICATE-----", ""])
    return (hashlib.sha256(text.encode()).hexdigest(), *digests)


def fingerprints(pem: str) -> frozenset[str]:
    """Return the SHA-256 of each certificate. Line breaks in `pem` do not matter, so copies of a CA compare equal."""
    return frozenset(_fingerprints(pem))


def _fingerprints(pem: str) -> list[str]:
    try:
        return [hashlib.sha256(base64.b64decode(body)).hexdigest() for body in CERTIFICATE.findall(pem)]
    except binascii.Error:
        return []

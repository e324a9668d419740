"""Hashes of a cluster's CA, which identify the cluster and appear in its join tokens."""

from __future__ import annotations

import base64
import binascii
import hashlib
import re
import textwrap

CERTIFICATE = re.compile(r"-----BEGIN CERTIFICATE-----(.*?)-----END CERTIFICATE-----", re.DOTALL)


def hashes(pem: str) -> frozenset[str]:
    """The CA hashes that a join token of this cluster may contain (`K10<hash>::...`); none if `pem` has no certificate.

    For a single certificate k3s hashes the PEM text as it is served; for a bundle the root certificate, which can be
    any but the first. Source: k3s, pkg/clientaccess/token.go, hashCA.
    """
    found = _fingerprints(pem)
    if len(found) == 1:
        return frozenset({hashlib.sha256(pem.encode()).hexdigest()})
    return frozenset(found[1:])


def cluster_ids(pem: str) -> tuple[str, ...]:
    """All hashes that identify a cluster with this CA: first the one in its tokens, then those of its certificates.

    They do not depend on line breaks in `pem`.
    """
    found = _fingerprints(pem)
    if len(found) != 1:
        return tuple(reversed(found))
    lines = textwrap.wrap("".join(CERTIFICATE.findall(pem)[0].split()), 64)
    text = "\n".join(["-----BEGIN CERTIFICATE-----", *lines, "-----END CERTIFICATE-----", ""])
    return (hashlib.sha256(text.encode()).hexdigest(), *found)


def fingerprints(pem: str) -> frozenset[str]:
    """SHA-256 of each certificate. Does not depend on line breaks in `pem`, so copies of a CA can be compared."""
    return frozenset(_fingerprints(pem))


def _fingerprints(pem: str) -> list[str]:
    try:
        return [hashlib.sha256(base64.b64decode(body)).hexdigest() for body in CERTIFICATE.findall(pem)]
    except binascii.Error:
        return []

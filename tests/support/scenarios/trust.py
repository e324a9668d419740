"""Helpers that test_trust.py shares with other tests."""

from __future__ import annotations

import hashlib
import ssl

from pvelab.lab import Lab


def certificate(lab: Lab, number: int) -> str:
    """What a node's API shows now, as another client sees it."""
    pem = ssl.get_server_certificate((lab.network.node(number), 8006))
    return hashlib.sha256(ssl.PEM_cert_to_DER_cert(pem)).digest().hex(":").upper()

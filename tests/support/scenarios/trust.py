"""Helpers for scenarios about trusting certificates."""

from __future__ import annotations

import hashlib
import ssl

from pvelab.lab import Lab


def certificate(lab: Lab, number: int) -> str:
    """Fetch the current API certificate of a node with an independent client."""
    pem = ssl.get_server_certificate((lab.network.node(number), 8006))
    return hashlib.sha256(ssl.PEM_cert_to_DER_cert(pem)).digest().hex(":").upper()

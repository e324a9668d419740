"""Handles the certificates of private CAs, so that they work on every Python version and on other machines."""

import re
import ssl


def keep_certificates(text: str) -> str:
    """Return the certificates in the text of a PEM file, without any private key beside them."""
    return "\n".join(re.findall(r"-----BEGIN CERTIFICATE-----[^-]+-----END CERTIFICATE-----", text))


def relax_x509_checks(context: ssl.SSLContext) -> ssl.SSLContext:
    """Turn off VERIFY_X509_STRICT in the context, and return it. Signatures, dates and host names are still verified.

    That flag is the default since Python 3.13. It demands extensions that are missing from the CA of Proxmox, from
    those of older k3s releases, and from most home-made ones.
    """
    context.verify_flags &= ~ssl.VERIFY_X509_STRICT
    return context

"""Makes a TLS context accept the same private CAs on every Python version."""

import ssl


def relax_x509_checks(context: ssl.SSLContext) -> ssl.SSLContext:
    """Turn off VERIFY_X509_STRICT in the context, and return it. Signatures, dates and host names are still verified.

    That flag is the default since Python 3.13. It demands extensions that are missing from the CA of Proxmox, from
    those of older k3s releases, and from most home-made ones.
    """
    context.verify_flags &= ~ssl.VERIFY_X509_STRICT
    return context

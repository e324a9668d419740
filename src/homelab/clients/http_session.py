"""Opens the HTTP sessions for downloads and notifications."""

from typing import Any

import requests
from requests.adapters import HTTPAdapter
from urllib3.util import Retry, create_urllib3_context

from homelab.clients.private_ca import relax_x509_checks

BACKOFF_S = 0.25
"""urllib3 makes the second attempt at once, and waits twice this long before the third."""


class _OwnCaAdapter(HTTPAdapter):
    """Accepts a private CA in REQUESTS_CA_BUNDLE on every Python version."""

    def build_connection_pool_key_attributes(
        self, request: requests.PreparedRequest, verify: bool | str, cert: Any = None
    ) -> tuple[Any, Any]:
        host, options = super().build_connection_pool_key_attributes(request, verify, cert)
        if not isinstance(verify, str):  # no bundle is set
            return host, options
        return host, {**options, "ssl_context": relax_x509_checks(create_urllib3_context())}


def open_session(*, connect_retries: int = 0) -> requests.Session:
    """Return a session that uses the proxies and the CA bundle of the environment.

    Only a connection that could not be established is retried, so no request arrives twice.
    """
    retry = Retry(connect_retries, read=False, other=0, backoff_factor=BACKOFF_S, respect_retry_after_header=False)
    session = requests.Session()
    for prefix in ("http://", "https://"):
        session.mount(prefix, _OwnCaAdapter(max_retries=retry))
    return session

"""The registries.yaml that K3S_REGISTRIES_FILE puts on a node, and the drop-in that marks it as homelab's.

The drop-in adds a node label with a digest of the file. As with the flags, a run therefore sees without a login which
file k3s was started with. A registries.yaml that does not match the digest is the user's, and is never deleted.
"""

import hashlib
import posixpath
from collections.abc import Mapping
from functools import cache
from itertools import count
from typing import NamedTuple

from homelab.k3s_manager.cluster import k3s_config
from homelab.k3s_manager.cluster.server import REGISTRIES, K3sServer

DROP_IN = f"{k3s_config.CONFIG_FILE}.d/zz-homelab-registries.yaml"
"""Joins do not copy its settings, because its name matches args_file.GENERATED."""
HEADER = "# Written by homelab. To change registries.yaml, edit the file that K3S_REGISTRIES_FILE in .env names.\n"
LABEL = "homelab/registries="
HASH_ROUNDS = 50_000
"""Whoever can read a Node sees the digest, so testing guesses of a password against it has to be slow."""


class Replacement(NamedTuple):
    """What to write on one node."""

    texts: Mapping[str, str]
    """The text for each path, in the order of writing. An empty text removes the file."""
    saved_as: str = ""
    """The path that keeps the user's own file, if that is replaced."""


@cache
def digest_of(text: str) -> str:
    """Return the digest of a registries.yaml, or "" if the text is empty."""
    return hashlib.pbkdf2_hmac("sha256", text.encode(), LABEL.encode(), HASH_ROUNDS).hex()[:12] if text else ""


def find_digest(settings: Mapping[str, object] | None) -> str:
    """Return the digest of the file that homelab has given a node with these settings, or "" if there is none."""
    return k3s_config.find_label_value(settings, LABEL)


def plan_replacement(machine: K3sServer, text: str) -> Replacement:
    """Return the files to write so that the node has this registries.yaml. Read-only. Raises Failed.

    An empty `text` removes homelab's file. The user's own file is kept then, and saved under another name otherwise.
    """
    current = machine.file(REGISTRIES) or ""
    has_users_file = current not in ("", text) and LABEL + digest_of(current) not in (machine.file(DROP_IN) or "")
    if not text:
        return Replacement({DROP_IN: ""} if has_users_file else {REGISTRIES: "", DROP_IN: ""})

    texts = {REGISTRIES: text, DROP_IN: f'{HEADER}node-label+: ["{LABEL}{digest_of(text)}"]\n'}
    if not has_users_file:
        return Replacement(texts)

    taken = machine.list_directory(posixpath.dirname(REGISTRIES))
    paths = (f"{REGISTRIES}.saved-{number}" for number in count(1))
    saved_as = next(path for path in paths if posixpath.basename(path) not in taken)
    return Replacement({saved_as: current, **texts}, saved_as)

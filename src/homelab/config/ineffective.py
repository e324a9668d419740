"""Finds valid settings, and parts of their values, that have no effect. Pure."""

import re
from collections.abc import Iterator
from contextlib import suppress

from homelab.config import notifications, parsers
from homelab.config.build import RawValues, is_node_number
from homelab.config.env_file import is_known, node_number_of, row_of
from homelab.errors import Problem
from homelab.model.settings import deduplicate_packages

OVERRIDDEN_BY = {
    "CPU_RATIO_n": "VM_CORES_n",
    "MEMORY_RATIO_n": "VM_MEMORY_n",
    "UBUNTU_IMG_URL": "ISO_URL",
}
SHELL_SYNTAX = re.compile(r"(?<![\w$])\$(?:(?!HOME\b)[A-Z_][A-Z0-9_]+\b|\()|\$\{")
"""What only a shell would expand: `$NAME` other than `$HOME`, `$(`, or a `${` that homelab's expansion has left."""


def find_ineffective(texts: RawValues) -> Iterator[Problem]:
    """Yield a problem for everything in the known keys that does not do what it says. Defaults are left out."""
    for key in filter(is_known, texts.by_key):
        if texts.get(key) not in ("", row_of(key).default):
            yield from _check_key(key, texts)
            yield from _check_value(key, texts.get(key))
    yield from notifications.find_mistakes(texts.get("NOTIFY_URL"), texts.get("PING_URL"))


def _check_key(key: str, texts: RawValues) -> Iterator[Problem]:
    """Yield a problem if the whole key is ignored, because of its number or because of another key."""
    what = f"{key} has no effect"
    number = node_number_of(key)
    winner = OVERRIDDEN_BY.get(row_of(key).name, "").replace("_n", f"_{number}")
    if number and not is_node_number(number):
        yield Problem(what, "blocks are numbered from 1 to 9999", "Give the key the number of its block.")
    elif texts.get(winner) not in ("", texts.get(key)):
        yield Problem(what, f"{winner} overrides it", "Remove one of the two keys.")
    elif key == "RENEW_WINDOW" and not texts.get("RENEW_AFTER_DAYS"):
        yield Problem(what, "automatic renewal is off", "Set RENEW_AFTER_DAYS as well, or remove RENEW_WINDOW.")


def _check_value(key: str, text: str) -> Iterator[Problem]:
    """Yield a problem for each part of the value that is ignored or taken literally."""
    if swallowed := list(filter(is_known, re.findall(r"[\s;](\w+)=", text))):
        why = f"it is part of the value of {key}"
        yield Problem(f"{swallowed[0]} has no effect", why, "Put each key on a line of its own.")

    if SHELL_SYNTAX.search(text):
        why = "homelab expands only ${NAME} and ${NAME:-default}, without nesting"
        yield Problem(
            f"the $ in {key} is taken literally", why, "If you meant a variable, write it in one of these forms."
        )

    # A browser's `/#...` and the API's own path are expected after the port. Any other path is not, nor a second word.
    if row_of(key).parse is parsers.api_address and re.search(r"[^:/]/(?!#|$|api2/json/?$)|\s", text):
        why = "homelab uses only the host and the port"
        yield Problem(f"the end of {key} has no effect", why, "Remove everything after them.")

    if row_of(key).parse is parsers.packages:
        with suppress(parsers.BadValue):  # it is reported as an error
            packages = set(parsers.packages(text))
            if len(deduplicate_packages(packages)) < len(packages):
                why = "only the last one is installed"
                yield Problem(f"{key} has several versions of one package", why, "List each package once.")

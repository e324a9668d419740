"""Parses the keys of the off-site copy. Pure."""

import re

from homelab.config.parsers import BadValue
from homelab.model.settings import Secret

ADDRESS = re.compile(r"(s3:(https?://)?|rest:https?://)[\w\[][\w.:\[\]-]*(/[\w.~%+=/-]*)?", re.ASCII)
"""Matches `s3:https://s3.example.org/bucket/home` and `rest:https://example.org:8000/home/`."""
WANTED_ADDRESS = "s3:https://SERVER/BUCKET or rest:https://SERVER/NAME"


def parse_address(text: str) -> str:
    """Check the address of a restic repository, which is no secret."""
    if "@" in text:
        raise BadValue("it has a login in it", "the address alone, and put the login into OFFSITE_LOGIN")
    if text.startswith(("/", "~", ".", "local:")):
        raise BadValue("it is a folder, which is on the boot disk whenever its own disk is unplugged", WANTED_ADDRESS)

    kind, colon, location = text.partition(":")
    address = f"{kind.lower()}{colon}{location}".rstrip("/")
    if not ADDRESS.fullmatch(address):
        raise BadValue("it is not the address of an S3 bucket or a REST server", WANTED_ADDRESS)
    return address


def parse_passphrase(text: str) -> Secret:
    if not text.isprintable() or "${" in text:
        raise BadValue("it has a control character or ${ in it", "a passphrase without those")
    return Secret(text)


def parse_login(text: str) -> Secret:
    user, _, secret = (part.strip() for part in text.partition(":"))
    if not (user and secret and text.isprintable()) or "${" in text:
        raise BadValue("it is not an ID and a secret with a colon between them", "ID:SECRET")
    return Secret(f"{user}:{secret}")

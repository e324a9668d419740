"""Parses the keys that describe a schedule on another machine. Pure."""

import re

from homelab.config.parsers import BadValue
from homelab.model.settings import SCHEDULE_NAME_PATTERN


def parse_machine(text: str) -> str:
    """Check HOST or USER@MACHINE, which must not look like an option to ssh."""
    if not re.fullmatch(
        r"(\w[\w.-]{0,63}@)?(\w[\w.-]{0,252}|[0-9a-fA-F]{0,4}(:[0-9a-fA-F]{0,4}){2,7})", text, re.ASCII
    ):
        wanted = "a Proxmox host of .env, or USER@MACHINE (a port belongs in ~/.ssh/config)"
        raise BadValue("it is not the name of a machine", wanted)
    return text


def parse_public_key(text: str) -> str:
    """Check the schedule's public key, whose comment names a directory and a token that homelab may delete."""
    if not re.fullmatch(rf"ssh-ed25519 AAAAC3NzaC1lZDI1NTE5[A-Za-z0-9+/]{{48}} {SCHEDULE_NAME_PATTERN}", text):
        raise BadValue("homelab did not write it", "the value that `homelab schedule --on` wrote")
    return text


def parse_directory(text: str) -> str:
    """Check a directory on the other machine, which expands `~` itself."""
    if not text.startswith(("/", "~/")):
        raise BadValue("it is a relative path", "an absolute path, or one that begins with ~/")
    return text

"""The directory in which `homelab schedule --on` has installed homelab on the schedule's machine."""

import os
from collections.abc import Mapping
from pathlib import Path
from typing import Any, NamedTuple

from homelab.state.files import UNREADABLE, read_json, read_text_or_empty, state_dir_errors, write_json

ENV_FILE = "homelab.env"
KEY_FILE = "key"
TOKEN_FILE = "token"
KUBECONFIG_FILE = "kubeconfig"
COPIES_DIR = "files"
RECEIPT_FILE = "receipt.json"


class Receipt(NamedTuple):
    """What the schedule has received from the owner's computer."""

    sender: str = ""
    """Identifies the computer and the `.env` that last changed the settings, or ran `homelab schedule`."""
    settings_digest: str = ""
    knowledge_digest: str = ""
    """Covers the trusted host keys and certificates, the abandoned VMs, and `replaced_at`."""
    awaits_host: bool = False
    """A Proxmox host was off, so it may lack the schedule's key."""
    replaced_at: float = 0
    """When the owner last restored or forgot the k3s cluster."""


def get_relative_path(name: str) -> str:
    """Return the directory of the schedule with this name, relative to the home directory."""
    return f".local/share/{name}"


def find_schedule_dir() -> Path | None:
    """Return the directory if this process runs from one, and None on the owner's computer."""
    directory = os.environ.get("HOMELAB_SCHEDULE_DIR")
    return Path(directory) if directory else None


def is_on_schedule_host() -> bool:
    """Return whether this process is the installed schedule, and not a command on the owner's computer."""
    return find_schedule_dir() is not None


def get_trial_suffix() -> str:
    """Return the suffix of the settings and the receipt while a new version is on trial, and otherwise "".

    A newly installed version has its own copies of these files until the launcher accepts it.
    """
    return os.environ.get("HOMELAB_SCHEDULE_SUFFIX", "")


def read_ca_bundle() -> str:
    """Return the owner's CA bundle, which the launcher names in REQUESTS_CA_BUNDLE, or "" if there is none."""
    path = os.environ.get("REQUESTS_CA_BUNDLE")
    return read_text_or_empty(Path(path)) if path else ""


def format_receipt(receipt: Receipt) -> dict[str, object]:
    return {
        "sender": receipt.sender,
        "settings": receipt.settings_digest,
        "knowledge": receipt.knowledge_digest,
        "awaits_host": receipt.awaits_host,
        "replaced_at": receipt.replaced_at,
    }


def parse_receipt(fields: Mapping[str, Any]) -> Receipt:
    """Read what `format_receipt` has written. Raises one of DAMAGED."""
    return Receipt(
        str(fields["sender"]),
        str(fields["settings"]),
        str(fields["knowledge"]),
        bool(fields["awaits_host"]),
        float(fields["replaced_at"]),
    )


def write_receipt(root: Path, receipt: Receipt, owner_texts: Mapping[str, str]) -> None:
    """Store the receipt, and the owner's settings without their secrets. Raises Failed."""
    write_json(_locate_new_receipt(root), {**format_receipt(receipt), "owner_texts": dict(owner_texts)})


def read_receipt(root: Path) -> Receipt:
    try:
        return parse_receipt(read_json(root / RECEIPT_FILE))
    except UNREADABLE:
        return Receipt()


def read_owner_texts() -> dict[str, str]:
    """Return the settings as the owner's `.env` has them, because a backup needs the paths on that computer.

    The result is empty unless this process runs from the schedule's directory.
    """
    root = find_schedule_dir()
    try:
        return dict(read_json(_locate_new_receipt(root))["owner_texts"]) if root else {}
    except UNREADABLE:
        return {}


def read_settings() -> tuple[str, dict[str, bytes]]:
    """Return the text of this schedule's `.env`, and its copies of the owner's files by name. Raises Failed."""
    root = find_schedule_dir()
    assert root is not None
    with state_dir_errors(root):
        text = (root / ENV_FILE).read_text("utf-8", "surrogateescape")
        return text, {path.name: path.read_bytes() for path in sorted((root / COPIES_DIR).iterdir())}


def _locate_new_receipt(root: Path) -> Path:
    """Return the path of the running version's receipt, which has a suffix while that version is on trial."""
    return root / f"{RECEIPT_FILE}{get_trial_suffix()}"

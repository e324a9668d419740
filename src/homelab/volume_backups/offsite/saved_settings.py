"""The file in the repository that has the schedule's settings, and the files that they name."""

import base64
import hashlib
import json
from typing import NamedTuple

from homelab.clients.proxmox.offsite_repository import Upload
from homelab.config import env_file
from homelab.model.offsite import Contents
from homelab.state.schedule import installation
from homelab.volume_backups.offsite import copies

NOT_SAVED = ("OFFSITE_PASSPHRASE", "OFFSITE_LOGIN")
"""The owner has typed these to read the file. The schedule's SSH key and API token are not among its settings."""


class SavedSettings(NamedTuple):
    values: dict[str, str]
    """As the schedule's copy of `.env` has them."""
    files: dict[str, bytes]
    """The schedule's copies of the owner's files, by name."""


def pack(contents: Contents, now: float) -> Upload:
    """Return this schedule's settings. Unchanged ones keep the time of their copy. Raises Failed."""
    env_text, named_files = installation.read_settings()
    values = {key: text for key, text in env_file.parse_values(env_text).items() if key not in NOT_SAVED}
    files = {name: base64.b64encode(content).decode() for name, content in named_files.items()}
    content = json.dumps({"env": values, "files": files})

    name = f"{copies.SETTINGS_PREFIX}{hashlib.sha256(content.encode()).hexdigest()[:16]}.json"
    newest = copies.find_newest(copies.select_settings(contents.copies), now)
    return Upload(name, newest.saved_at if newest and newest.name == name else int(now), content=content)


def parse(content: bytes) -> SavedSettings:
    fields = json.loads(content)
    return SavedSettings(fields["env"], {name: base64.b64decode(text) for name, text in fields["files"].items()})

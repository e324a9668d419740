"""Stores the URL of the silence alarm, so that the old alarm can still be cancelled after `.env` names another URL."""

from contextlib import suppress
from pathlib import Path

from homelab.errors import Failed
from homelab.model.alerts import AlarmUrl, parse_alarm_url
from homelab.model.settings import Secret
from homelab.state.files import UNREADABLE, read_json, write_json


def read(directory: Path, env_id: str) -> AlarmUrl | None:
    try:
        return parse_alarm_url(Secret(str(read_json(_locate(directory, env_id))["url"])))
    except UNREADABLE:
        return None


def write(directory: Path, env_id: str, url: AlarmUrl | None) -> bool:
    """Replace the stored URL, or only delete it if `url` is None. Return whether the previous URL is gone.

    A failure to store the new URL, as on a full disk, is ignored.
    """
    path = _locate(directory, env_id)
    try:
        path.unlink(missing_ok=True)
    except OSError:
        return False
    if url:
        with suppress(Failed):
            write_json(path, {"url": url.format().reveal()})
    return True


def _locate(directory: Path, env_id: str) -> Path:
    return directory / f"alarm-{env_id}.json"

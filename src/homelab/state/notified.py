"""What the receiver of messages was told, in a file for each: so that it learns when all is well again, and once."""

from __future__ import annotations

import hashlib
import json
from pathlib import Path
from typing import Any, NamedTuple

from homelab.model.settings import Secret
from homelab.runtime import safe_json
from homelab.state.directory import replace_file
from homelab.state.legacy.notified import take_over


class ReceiverState(NamedTuple):
    """`last` is the latest message, delivered at `told_at`; `unsent` has yet to be delivered.

    `is_in_trouble`: the last run of which it was told had failed. `warned_at`: when a person was last warned that it
    does not answer, 0 if it does.
    """

    last: str = ""
    told_at: float = 0.0
    unsent: str = ""
    is_in_trouble: bool = False
    warned_at: float = 0.0


def read(folder: Path, receiver: Secret, env_id: str = "") -> ReceiverState:
    """What it was told of the `.env` with this identity. Nothing if no file says so, or it is not as it was written."""
    own = _file(folder, receiver, env_id)
    take_over(_file(folder, receiver), own)
    try:
        return _from_json(safe_json.read(own.read_bytes()))
    except (OSError, ValueError, TypeError):
        return ReceiverState()


def write(folder: Path, receiver: Secret, state: ReceiverState, env_id: str = "") -> None:
    """Raises HomelabError."""
    replace_file(_file(folder, receiver, env_id), json.dumps(_to_json(state)))


def _to_json(state: ReceiverState) -> dict[str, object]:
    return {
        "last": state.last,
        "told_at": state.told_at,
        "unsent": state.unsent,
        "is_in_trouble": state.is_in_trouble,
        "warned_at": state.warned_at,
    }


def _from_json(document: Any) -> ReceiverState:
    """Use defaults for missing keys. Raise TypeError or ValueError for an unknown key or a value of the wrong type."""
    defaults = _to_json(ReceiverState())
    fields = {**defaults, **document}
    if any(key not in defaults or type(value) is not type(defaults[key]) for key, value in fields.items()):
        raise ValueError("unknown format")
    return ReceiverState(
        last=fields["last"],
        told_at=fields["told_at"],
        unsent=fields["unsent"],
        is_in_trouble=fields["is_in_trouble"],
        warned_at=fields["warned_at"],
    )


def _file(folder: Path, receiver: Secret, env_id: str = "") -> Path:
    name = hashlib.sha256(receiver.reveal().encode()).hexdigest()[:16]
    return folder / (f"{name}-{env_id}.json" if env_id else f"{name}.json")

"""What the receiver of messages was told, in a file for each: so that it learns when all is well again, and once."""

from __future__ import annotations

import hashlib
import json
from pathlib import Path
from typing import NamedTuple

from homelab import json_text
from homelab.earlier_versions.receiver_files import take_over
from homelab.settings import Secret
from homelab.state.folder import replace_file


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
        state = ReceiverState(**json_text.read(own.read_bytes()))
        is_as_written = all(type(value) is type(default) for value, default in zip(state, ReceiverState(), strict=True))
        return state if is_as_written else ReceiverState()
    except (OSError, ValueError, TypeError):
        return ReceiverState()


def write(folder: Path, receiver: Secret, state: ReceiverState, env_id: str = "") -> None:
    """Raises HomelabError."""
    replace_file(_file(folder, receiver, env_id), json.dumps(state._asdict()))


def _file(folder: Path, receiver: Secret, env_id: str = "") -> Path:
    name = hashlib.sha256(receiver.reveal().encode()).hexdigest()[:16]
    return folder / (f"{name}-{env_id}.json" if env_id else f"{name}.json")

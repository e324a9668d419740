"""Records the server flags that an agent has fetched, from before they change until the agent has restarted.

An agent's Node does not show these flags, so a later run could not tell otherwise that the agent is behind.
"""

from homelab.model.k3s_args import Flag, Flags
from homelab.state.journal import Journal, find_unended_entry

FETCHED = "agent-has-server-flags"
RESTARTED = "agent-restarted"


def find(journal: Journal, uuid: str) -> Flags | None:
    """Return the flags that the agent runs with, or None if it is not waiting for a restart."""
    entry = find_unended_entry(journal, FETCHED, RESTARTED, uuid=uuid)
    return tuple(Flag(*pair) for pair in entry["flags"]) if entry else None


def record(journal: Journal, uuid: str, flags: Flags) -> None:
    """Record the flags, unless the agent is still waiting for a restart and so has older ones."""
    if find(journal, uuid) is None:
        journal.note(FETCHED, uuid=uuid, flags=[[flag.name, flag.value] for flag in flags])


def clear(journal: Journal, uuid: str) -> None:
    if find(journal, uuid) is not None:
        journal.note(RESTARTED, uuid=uuid)

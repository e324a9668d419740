"""The journal's record of a `destroy`, which limits what it may delete when it is resumed."""

from typing import NamedTuple

from homelab.model.settings import Config
from homelab.state.journal import DESTROYED, DESTROYING, Journal, find_unended_entry


class DestroyRecord(NamedTuple):
    """What a `destroy` set out to do. Versions up to 1.8.1 recorded only `ending_uuids`."""

    ending_uuids: frozenset[str] = frozenset()
    """The system UUIDs of the VMs that are deleted without leaving their k3s cluster, because it ends with them."""
    uuids: frozenset[str] = frozenset()
    """The system UUIDs of all VMs that it covers."""
    unseen_names: frozenset[str] = frozenset()
    """The VMs in `.env` that may exist but could not be read."""
    names: frozenset[str] | None = None
    """The names of the enabled VMs in `.env`, or None if they were not recorded."""
    env_file: str = ""

    def concerns(self, config: Config) -> bool:
        """Return whether the record may be about this `.env`. Another one may share the state directory."""
        return not self.names or any(node.vm_name in self.names for node in config.nodes)


def format_env_path(config: Config) -> str:
    """Return the path of `.env` as it is recorded, or an empty string if there is no file."""
    return str(config.file.absolute()) if config.file else ""


def find_unfinished_destroy(journal: Journal) -> DestroyRecord | None:
    """Return the record of a `destroy` that has started and not finished."""
    entry = find_unended_entry(journal, DESTROYING, DESTROYED)
    if not entry:
        return None

    def read_set(key: str) -> frozenset[str]:
        return frozenset(map(str, entry.get(key) or ()))

    return DestroyRecord(
        ending_uuids=read_set("uuids"),
        uuids=read_set("uuids") | read_set("covered"),
        unseen_names=read_set("unseen"),
        names=read_set("names") if "names" in entry else None,
        env_file=str(entry.get("env", "")),
    )


def record_destroy_start(journal: Journal, record: DestroyRecord) -> None:
    """Record that VMs are about to be deleted.

    A resumed `destroy` adds its UUIDs to those that it recorded before. The other fields keep their first values.
    """
    earlier = find_unfinished_destroy(journal) or DestroyRecord()
    journal.note(
        DESTROYING,
        uuids=sorted(earlier.ending_uuids | record.ending_uuids),
        covered=sorted(earlier.uuids | record.uuids),
        unseen=sorted(record.unseen_names if earlier.names is None else earlier.unseen_names),
        names=sorted(earlier.names or record.names or ()),
        env=earlier.env_file or record.env_file,
    )


def record_destroy_end(journal: Journal) -> None:
    """Record that `destroy` is complete, or that the remaining VMs are to be kept."""
    if find_unfinished_destroy(journal):
        journal.note(DESTROYED)

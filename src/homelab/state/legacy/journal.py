"""Translates the journal entries of earlier versions. The file keeps them as they were written.

Those versions deleted and recreated a VM instead of rebuilding it. Their "replacing" entry also described the VM's k3s
node, as "left-k3s" does now. They also wrote snippets.
"""

from collections.abc import Iterator, Mapping, Sequence
from typing import Any

LegacyEntry = Mapping[str, Any]


def translate_entries(entries: Sequence[LegacyEntry]) -> Iterator[LegacyEntry]:
    """Yield the entries in the same order, as this version would have written them."""
    for position, entry in enumerate(entries):
        match entry:
            case {"event": "intended", "what": str(what)} if what.startswith("snippet "):
                yield {**entry, "what": what.replace("snippet", "upload of", 1)}
            case {"event": "replacing", "carried": dict(old)} if node := _k3s_node_fields(old):
                yield entry
                for successor in _successors(entry, entries[position + 1 :]):
                    yield {"at": entry["at"], "event": "left-k3s", **node, **successor}
            case _:
                yield entry


def _k3s_node_fields(old: LegacyEntry) -> LegacyEntry:
    """Return the role, labels and taints of the old VM's k3s node. The result is empty if it had none."""
    kinds = {"role": str, "labels": list, "taints": list}
    return {name: old[name] for name, kind in kinds.items() if old.get(name) and isinstance(old[name], kind)}


def _successors(start: LegacyEntry, later: Sequence[LegacyEntry]) -> list[LegacyEntry]:
    """Return the fields that identify each VM that inherits from the old k3s node.

    Until the recreation that began with `start` has ended, that is the VM of the same name. After that, the entry that
    ended it lists the VMs by UUID.
    """
    name = start.get("vm")
    end = next(
        (entry for entry in later if entry["event"] in ("replaced", "given-up") and entry.get("vm") == name), None
    )
    if end is None:
        return [{"vm": name}]

    # If the recreation was given up, the old VM is not its own successor.
    kept_uuid = start["carried"].get("uuid") if end["event"] == "given-up" else None
    uuids = end.get("uuids")
    return [{"uuid": uuid} for uuid in uuids if uuid != kept_uuid] if isinstance(uuids, list) else []

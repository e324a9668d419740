"""Translates the journal entries of earlier versions. The file keeps them as they were written.

Those versions replaced a VM by deleting it and making another. Their entry "replacing" also told what the VM's Node
was, as "left-k3s" does now. They also wrote snippets.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import Any

Entry = Mapping[str, Any]


def translated(entries: Sequence[Entry]) -> Iterator[Entry]:
    """The entries in the same order, as this version would have written them."""
    for position, entry in enumerate(entries):
        match entry:
            case {"event": "intended", "what": str(what)} if what.startswith("snippet "):
                yield {**entry, "what": what.replace("snippet", "upload of", 1)}
            case {"event": "replacing", "carried": dict(old)} if node := _node_of(old):
                yield entry
                for heir in _heirs(entry, entries[position + 1 :]):
                    yield {"at": entry["at"], "event": "left-k3s", **node, **heir}
            case _:
                yield entry


def _node_of(old: Entry) -> Entry:
    """The role, labels and taints of the old VM's Node; empty if it had none."""
    kinds = {"role": str, "labels": list, "taints": list}
    return {name: old[name] for name, kind in kinds.items() if old.get(name) and isinstance(old[name], kind)}


def _heirs(begun: Entry, later: Sequence[Entry]) -> list[Entry]:
    """Which VMs take over from the old Node: by UUID, or by name until the replacement has ended."""
    name = begun.get("vm")
    end = next((one for one in later if one["event"] in ("replaced", "given-up") and one.get("vm") == name), None)
    if end is None:
        return [{"vm": name}]
    kept = begun["carried"].get("uuid") if end["event"] == "given-up" else None
    uuids = end.get("uuids")
    return [{"uuid": uuid} for uuid in uuids if uuid != kept] if isinstance(uuids, list) else []

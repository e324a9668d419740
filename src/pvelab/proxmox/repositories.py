"""A restic repository outside the home, as far as homelab can tell what it does.

It has no locks, and does not look at contents: an upload takes as long as its VM's growth plus one percent.
"""

from __future__ import annotations

import hashlib
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from pvelab.shell.contents import Content

Fields = dict[str, Any]


@dataclass(slots=True)
class Repository:
    passphrase: str
    login: str
    copies: list[Fields] = field(default_factory=list)
    """The snapshots as homelab's program lists them, oldest first."""
    contents: dict[str, Content] = field(default_factory=dict)
    """The file of each snapshot that there has ever been, by its ID."""
    sent_bytes: dict[str, int] = field(default_factory=dict)
    """How much it has of each VM, also from unfinished uploads."""
    broken: set[str] = field(default_factory=set)
    """The IDs of the snapshots that have a damaged pack."""
    broken_part: int = 1
    """The fiftieth of the data in which a check finds that pack."""
    is_repaired: bool = False
    """The damaged packs were taken out, so any check finds the snapshots that lack them."""
    is_full: bool = False
    is_append_only: bool = False

    def add(self, writer: str, file: Fields, content: Content) -> None:
        """Add a snapshot. That completes any other snapshot of the same file."""
        copy_id = hashlib.sha256(f"snapshot {len(self.contents)}".encode()).hexdigest()
        copy = {"id": copy_id, "name": file["name"], "writer": writer, "saved_at": int(file["saved_at"])}
        copy |= {"size_bytes": content.size_bytes, "label": file["label"]}
        self.copies = sorted([*self.copies, copy], key=lambda one: one["saved_at"])
        self.contents[copy_id] = content
        self.broken -= {one["id"] for one in self.copies if one["name"] == file["name"]}

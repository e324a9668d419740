"""Converts between records and the notes of a VM."""

from __future__ import annotations

from typing import Any

from homelab.model import VmConfig, VmRecord
from homelab.state import vm_notes


def record_in(text: str) -> VmRecord:
    return vm_notes.read(VmConfig({"description": text}))


def noted(text: str = "", **fields: Any) -> str:
    """These notes, with the fields of their record replaced."""
    return vm_notes.render_notes(record_in(text)._replace(**fields))

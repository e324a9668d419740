"""Completes what earlier versions wrote into a VM's notes."""

from __future__ import annotations

from homelab.model import VmRecord


def completed(record: VmRecord) -> VmRecord:
    """With the generation of the VM when its rebuild began, which those versions did not note.

    That of the data disk is as good, unless the VM was to leave the cluster and join anew.
    """
    rebuild = record.rebuild
    data = record.data_disk
    if rebuild is None or rebuild.generation or rebuild.boot_id or data is None:
        return record
    return record._replace(rebuild=rebuild._replace(generation=data.generation))

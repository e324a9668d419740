"""Fills in what earlier versions did not record in a VM's notes."""

from homelab.model import VmRecord


def complete_record(record: VmRecord) -> VmRecord:
    """Return the record with the generation that the VM had when its rebuild started.

    The data disk's generation is equivalent, unless the VM was going to leave the cluster and join it again.
    """
    rebuild = record.unfinished_rebuild
    data_disk = record.data_disk
    if rebuild is None or rebuild.generation or rebuild.boot_id or data_disk is None:
        return record
    return record._replace(unfinished_rebuild=rebuild._replace(generation=data_disk.generation))

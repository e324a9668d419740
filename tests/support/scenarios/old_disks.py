"""Reads the disks of the VM of pve3, wherever it is."""

from pvelab.lab import Lab


def unused_disks(lab: Lab) -> dict[str, str]:
    config = lab.snapshot()["vms"][102]["config"]
    return {key: volume for key, volume in config.items() if key.startswith("unused")}

"""Examines the pools that hold VM disks. See `scripts/bench --disasters`."""

from __future__ import annotations

import json

from pvelab.lab import Lab
from support.scenarios import world

MAX_USED_SHARE = 0.9


def list_full_pools(lab: Lab) -> list[str]:
    """Return a sentence for each pool with less than a tenth free. A restore that fills one fails by itself."""
    host = min(world.nodes_with_running_vm(lab))
    storages = json.loads(lab.shell(host, "pvesh get /cluster/resources --type storage --output-format json"))
    pools = [one for one in storages if one["plugintype"] in ("lvmthin", "zfspool") and one.get("maxdisk")]
    assert pools, storages
    shares = {one["id"]: one["disk"] / one["maxdisk"] for one in pools}
    return [f"{name} is {share:.0%} full." for name, share in shares.items() if share > MAX_USED_SHARE]

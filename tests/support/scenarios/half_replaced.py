"""Simulates an interrupted rebuild by an earlier version, which deleted the VM and created another."""

from __future__ import annotations

import json
from typing import Any

from pvelab.lab import Lab


def begin_to_replace(lab: Lab, homelab: Any, vmid: int, *, is_deleted: bool = True) -> None:
    """Leave what commit d87778f leaves when it is killed just before it deletes the VM, or just after that."""
    homelab("--node", "pve2")
    (folder,) = (one.parent for one in homelab.home.glob("state/homelab/*/cluster.json"))
    journal = folder / "journal.jsonl"
    vm = lab.snapshot()["vms"][vmid]
    node, config = vm["node"], vm["config"]
    name, uuid = config["name"], config["smbios1"].removeprefix("uuid=")
    tags = set(config.get("tags", "").split(";")) - {""}
    at = float(lab.shell("pve1", "date +%s"))
    kept = {key: config[key] for key in config if key in ("description", "startup") or key.startswith("net")}
    kept["description"] = kept.get("description", "").partition("homelab: member of")[0].strip()
    pools = json.loads(lab.shell("pve1", "pvesh get /pools --output-format json"))
    pool = next((one["poolid"] for one in pools if not one["poolid"].startswith("homelab")), "")
    carried = {
        "vmid": vmid,
        "uuid": uuid,
        "macs": {"net0": config["net0"].partition("=")[2].partition(",")[0]},
        "kept": kept,
        "tags": sorted(tags - {"homelab", "homelab-agent", "homelab-server"}),
        "pool": pool,
        "role": next(iter(tags & {"homelab-agent", "homelab-server"}), ""),
        "volumes": [config["scsi0"].partition(",")[0]],
        "is_unfinished": False,
        "labels": [],
        "taints": [],
    }
    entries = [{"at": at, "event": "replacing", "vm": name, "node": node, "carried": carried}]
    lab.shell("k3s-server", f"kubectl delete node {name} --ignore-not-found")
    lab.shell("k3s-server", f"kubectl -n kube-system delete secret {name}.node-password.k3s --ignore-not-found")
    if is_deleted:
        deletion = {"number": 900, "what": f"DELETE /nodes/{node}/qemu/{vmid}", "node": node, "vmid": vmid}
        entries += [
            {"at": at, "event": "intended", **deletion},
            {"at": at, "event": "ended", "number": 900, "how": "done"},
        ]
        lab.shell(node, f"qm destroy {vmid}")
    with journal.open("a") as file:
        file.write("".join(f"\n{json.dumps(entry)}" for entry in entries))

"""Helpers for scenarios with state that an earlier version stored."""

import json


def identity_of_proxmox(lab):
    listed = json.loads(lab.shell("pve1", "pvesh get /nodes/pve1/certificates/info --output-format json"))
    return next(one["fingerprint"] for one in listed if one["filename"] == "pve-root-ca.pem")

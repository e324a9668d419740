"""Helpers that test_stored_by_an_earlier_version.py shares with other tests."""

import json


def identity_of_proxmox(lab):
    listed = json.loads(lab.shell("pve1", "pvesh get /nodes/pve1/certificates/info --output-format json"))
    return next(one["fingerprint"] for one in listed if one["filename"] == "pve-root-ca.pem")

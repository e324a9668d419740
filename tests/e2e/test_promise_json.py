"""The --json output still has every key of version 394877c, with the same types and values."""

import json

import pytest

TEXT, NUMBER, YES_OR_NO = str, int, bool
PROBLEM = {"what": TEXT, "why": TEXT, "cure": TEXT}
SIZE = {"cores": NUMBER, "memory_mib": NUMBER, "disk_bytes": NUMBER}
VERDICTS = {"healthy", "joining", "stopped", "paused", "unknown", "unfinished", "absent", "unreachable"}
NODE = {
    "node": TEXT,
    "verdict": VERDICTS,
    "action": {"keep", "create", "start", "replace", "finish", "nothing"},
    "reason": TEXT,
    "rule": (TEXT, None),
    "size": (SIZE, None),
    "vmid": (NUMBER, None),
    "running": YES_OR_NO,
}
RUN = {
    "exit_code": NUMBER,
    "dry_run": YES_OR_NO,
    "nodes": [NODE],
    "outcomes": [{"node": TEXT, "status": {"ok", "changed", "skipped", "failed"}, **PROBLEM}],
    "warnings": [TEXT],
}
BROKEN_OFF = {"exit_code": NUMBER, "problems": [PROBLEM]}
DOCTOR = {
    "exit_code": NUMBER,
    "nodes": [TEXT],
    "findings": [{"nodes": [TEXT], "severity": {"error", "warning", "unknown"}, **PROBLEM}],
}
TRUST = {
    "exit_code": NUMBER,
    "shown": [{"where": TEXT, "fingerprint": TEXT, "standing": TEXT, "is_trusted": YES_OR_NO}],
    "problems": [PROBLEM],
}


def differences(told, promised, where="the answer"):
    """List the keys that are missing or have another type. Additional keys are allowed."""
    if isinstance(promised, tuple):
        return [] if told is None else differences(told, promised[0], where)
    if isinstance(promised, set):
        return [] if told in promised else [f"{where} is {told!r}"]
    if isinstance(promised, type):
        return [] if type(told) is promised else [f"{where} is {told!r}"]
    if type(told) is not type(promised):
        return [f"{where} is {told!r}"]
    if isinstance(promised, list):
        return [one for row in told for one in differences(row, promised[0], f"a row of {where}")]
    missing = [f"{where} has no {key}" for key in promised if key not in told]
    return missing + [one for key in promised if key in told for one in differences(told[key], promised[key], key)]


@pytest.mark.parametrize(
    ("seed", "words", "settings", "promised"),
    [
        ("stopped", (), {"STORAGE_2": "nowhere", "IMG_STORAGE_2": "nowhere"}, RUN),
        ("fresh", ("--dry-run",), {"CPU_RATIO_2": "lots"}, RUN),
        ("fresh", ("doctor",), {"NETWORK_IFACES_2": "vmbr7"}, DOCTOR),
        ("fresh", ("trust",), {"PROXMOX_CA_BUNDLE": None}, TRUST),
        ("fresh", (), {"API_TOKEN": None}, BROKEN_OFF),
        ("fresh", (), {"API_TOKEN": "root@pam!lab=wrong"}, BROKEN_OFF),
    ],
    ids=["run", "dry run", "doctor", "trust", "wrong configuration", "wrong token"],
)
def test_every_key_of_the_json_is_as_it_was(lab, homelab, seed, words, settings, promised):
    lab.reset(seed)

    run = homelab(*words, "--json", "--via", "api", **settings)

    told = json.loads(run.out)
    assert differences(told, promised) == []
    assert told["exit_code"] == run.exit_code
    rows = [key for key, value in promised.items() if isinstance(value, list) and key != "warnings"]
    assert [key for key in rows if not told[key]] == [], "nothing was compared there"


def test_new_vm_is_named_by_its_number(lab, homelab):
    told = json.loads(homelab("--json").out)

    assert {node["vmid"] for node in told["nodes"]} == set(lab.snapshot()["vms"])

"""`trust` lets the user confirm host keys, and also certificates if SSH is unavailable."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from pvelab.lab import Lab
from support.scenarios.harness import Homelab, over_api_and_ssh
from support.scenarios.trust import certificate
from support.scenarios.world import ONLY_PVE3, nodes_with_running_vm, ready_members

COMMAND = "lab.env trust"
STRANGE: dict[str, str | None] = {"PROXMOX_CA_BUNDLE": None, "SSH_KNOWN_HOSTS": None}
"""Settings that trust nothing in advance."""
VMS_ONLY = {**STRANGE, "K3S_EXISTING_NODE_IP": None}
QUESTION = "[y/N]"


def folder(homelab: Homelab) -> Path:
    return homelab.home / "state" / "homelab" / "trust"


def trusted(homelab: Homelab) -> None:
    """Trust the host keys of the nodes and the k3s server. The nodes then confirm their certificates."""
    assert homelab.at_terminal("y\n" * 4, "trust", **STRANGE).exit_code == 0


def tamper(homelab: Homelab, address: str) -> None:
    """Store a host key for an address that differs from the one that it presents."""
    path = folder(homelab) / "known_hosts"
    lines = path.read_text().splitlines()
    other = next(line.split()[2] for line in lines if address not in line)
    changed = [f"{line.rpartition(' ')[0]} {other}" if address in line else line for line in lines]
    path.write_text("\n".join([*changed, ""]))


def writes_on(lab: Lab, node: str) -> list[object]:
    return [write for write in lab.writes if getattr(write, "node", "") == node]


@pytest.mark.core
def test_user_confirms_each_host_key_once_and_certificates_are_verified_over_ssh(lab: Lab, homelab: Homelab) -> None:
    lab.reset("healthy")

    first = homelab.at_terminal("y\n" * 4, "trust", **STRANGE)

    assert first.exit_code == 0, first.text
    assert first.err.count(QUESTION) == 4
    assert "ssh-keygen -lf /etc/ssh/ssh_host_ed25519_key.pub" in first.err
    assert first.out.count("trusted: you confirmed it") == 4
    assert first.out.count("trusted: verified on the host over SSH") == 3
    assert certificate(lab, 1) in first.out
    assert lab.env["API_TOKEN"].rpartition("=")[2] not in first.text
    assert {path.stat().st_mode & 0o777 for path in folder(homelab).iterdir()} == {0o600}
    assert lab.writes == []

    run = homelab.at_terminal("", **STRANGE)

    assert run.exit_code == 0, run.text
    assert QUESTION not in run.err
    assert "CLI fallback" not in run.err
    assert run.out.count("is healthy, skipping") == 3
    listed = homelab("trust", **STRANGE).out
    assert (listed.count("trusted: known_hosts"), listed.count("trusted: confirmed earlier")) == (4, 3)


def test_noninteractive_run_does_not_prompt(lab: Lab, homelab: Homelab) -> None:
    at_terminal = [homelab.at_terminal("y\n" * 9, option, **STRANGE) for option in ("--cron", "--quiet", "--json")]

    for run in (homelab(**STRANGE), *at_terminal):
        assert run.exit_code == 1, run.text
        assert QUESTION not in run.text
        assert COMMAND in run.text
    assert not folder(homelab).exists()
    assert lab.writes == []


def test_trust_without_a_terminal_shows_everything_and_trusts_nothing(homelab: Homelab, lab: Lab) -> None:
    text, told = homelab("trust", **STRANGE), homelab.at_terminal("y\n" * 9, "trust", "--json", **STRANGE)

    assert (text.exit_code, told.exit_code) == (1, 1)
    assert "in a terminal, without --json or --quiet:" in text.err
    assert text.err.endswith(f"{COMMAND}\n")
    assert text.out.count("NOT TRUSTED") == 7
    shown = json.loads(told.out)["shown"]
    assert [one["is_trusted"] for one in shown] == [False] * 7
    assert certificate(lab, 3) in shown[5]["fingerprint"]
    assert not folder(homelab).exists()


def test_foreign_certificate_is_rejected_without_a_prompt(lab: Lab, homelab: Homelab) -> None:
    lab.fault("bad-certificate", node="pve2")

    run = homelab.at_terminal("y\n" * 9, "trust", **STRANGE)

    assert run.exit_code == 1, run.text
    assert run.err.count(QUESTION) == 4
    assert run.out.count("NOT TRUSTED: it is not installed on the host") == 1


def test_without_ssh_the_user_confirms_certificates(lab: Lab, homelab: Homelab) -> None:
    lab.reset("healthy")
    lab.fault("ssh-refused")

    shown = homelab.at_terminal("y\n" * 9, "trust", **STRANGE)
    run = homelab("--via", "api", **STRANGE)

    assert (shown.exit_code, run.exit_code) == (0, 0), shown.text + run.text
    assert shown.err.count(QUESTION) == 4
    assert "openssl x509 -in /etc/pve/local/pve-ssl.pem -noout -fingerprint -sha256" in shown.err


def test_ssh_alone_suffices(homelab: Homelab) -> None:
    run = homelab.at_terminal("y\n" * 4, "trust", "--via", "ssh", **STRANGE)

    assert run.exit_code == 0, run.text
    assert "API" not in run.out


def test_unreachable_node_or_conflict_with_env_is_reported_without_a_prompt(lab: Lab, homelab: Homelab) -> None:
    lab.fault("api-down", node="pve3")
    lab.fault("ssh-refused", node="pve1")
    node = {f"NODE_HOST_{number}": lab.network.node(number) for number in (1, 2, 3)}
    pins = {"PROXMOX_FINGERPRINT_1": certificate(lab, 1), "PROXMOX_FINGERPRINT_2": certificate(lab, 1)}
    ghost = {"NODE_4": "pve4", "STORAGE_4": "local", "NODE_HOST_4": lab.network.node(4)}
    nowhere = {"K3S_EXISTING_NODE_IP": lab.network.outside(9)}

    run = homelab("trust", **node, **pins, **ghost, **nowhere, NODE_5="pve5")

    assert run.exit_code == 1
    assert "STORAGE_5" in run.err
    assert "trusted: PROXMOX_FINGERPRINT_1" in run.out
    assert "NOT TRUSTED: it does not match PROXMOX_FINGERPRINT_2" in run.out
    assert "error: cannot reach Proxmox host pve4" in run.err
    assert f"SSH to ubuntu@{lab.network.outside(9)}:2222: connection refused" in run.err
    assert "API" not in "".join(line for line in run.out.splitlines() if lab.network.node(3) in line)


@pytest.mark.parametrize("is_refused", [False, True], ids=["via-api", "ssh-refused"])
def test_interactive_run_asks_once_about_each_unknown_certificate_when_ssh_is_unavailable(
    lab: Lab, homelab: Homelab, is_refused: bool
) -> None:
    lab.reset("healthy")
    if is_refused:
        lab.fault("ssh-refused")
    via = ("--via", "auto" if is_refused else "api")

    declined = homelab.at_terminal("n\n" * 9, *via, PROXMOX_CA_BUNDLE=None)
    agreed = homelab.at_terminal("y\n" * 9, *via, PROXMOX_CA_BUNDLE=None)
    later = homelab(*via, PROXMOX_CA_BUNDLE=None)

    assert (declined.exit_code, agreed.exit_code, later.exit_code) == (1, 0, 0)
    assert (declined.err.count(QUESTION), agreed.err.count(QUESTION)) == (3, 3)
    assert "CLI fallback" not in agreed.text + later.text


def test_interactive_run_offers_each_unknown_host_key_once(lab: Lab, homelab: Homelab) -> None:
    lab.reset("healthy")

    declined = homelab.at_terminal("n\n" * 9, "--via", "ssh", SSH_KNOWN_HOSTS=None)
    agreed = homelab.at_terminal("y\n" * 9, "--via", "ssh", SSH_KNOWN_HOSTS=None)

    assert declined.exit_code == 1, declined.text
    assert COMMAND in declined.err
    assert agreed.exit_code == 0, agreed.text
    assert homelab("--via", "ssh", SSH_KNOWN_HOSTS=None).exit_code == 0


def test_changed_certificate_blocks_its_node_when_ssh_cannot_verify_it(lab: Lab, homelab: Homelab) -> None:
    trusted(homelab)
    before = certificate(lab, 1)
    lab.fault("new-certificate", node="pve1")

    run = homelab("--via", "api", NODE_ENABLED_2="0", **VMS_ONLY)

    assert run.exit_code == 3, run.text
    assert "its certificate has changed" in run.err
    assert "pvenode cert info" in run.err
    assert COMMAND in run.err
    assert nodes_with_running_vm(lab) == ["pve3"]
    assert writes_on(lab, "pve1") == []

    shown = homelab.at_terminal("y\n", "trust", "--via", "api", **VMS_ONLY)
    assert f"now:    SHA-256 {certificate(lab, 1)}\n  before: SHA-256 {before}" in shown.err
    assert shown.exit_code == 0, shown.text
    assert homelab("--dry-run", "--via", "api", **VMS_ONLY).exit_code == 0

    (folder(homelab) / "certificates.json").write_text("{")
    assert "warning: cannot read the trusted host keys and certificates: " in homelab("--dry-run", **STRANGE).err


def test_changed_certificate_that_env_pins_stops_its_node_too(lab: Lab, homelab: Homelab) -> None:
    run = homelab(PROXMOX_FINGERPRINT_2=certificate(lab, 1), K3S_EXISTING_NODE_IP=None, NODE_ENABLED_1="0")

    assert run.exit_code == 3, run.text
    assert "update PROXMOX_FINGERPRINT_2" in run.err
    assert "using CLI fallback" not in run.err
    assert writes_on(lab, "pve2") == []


def test_changed_certificates_everywhere_stop_the_run(lab: Lab, homelab: Homelab) -> None:
    trusted(homelab)
    lab.fault("bad-certificate")

    run = homelab("--via", "api", **VMS_ONLY)

    assert run.exit_code == 1, run.text
    assert run.err.count("its certificate has changed") >= 1
    assert lab.writes == []


@over_api_and_ssh
def test_changed_host_key_stops_its_node(lab: Lab, homelab: Homelab, via: str) -> None:
    trusted(homelab)
    tamper(homelab, lab.network.node(2))

    run = homelab("--via", via, NODE_ENABLED_1="0", **VMS_ONLY)

    assert run.exit_code == 3, run.text
    assert "its host key has changed" in run.err
    assert COMMAND in run.err
    assert nodes_with_running_vm(lab) == ["pve3"]
    assert writes_on(lab, "pve2") == []

    deleted = homelab.delete("pve2", "100", "--yes", "--via", via, ask=None, **STRANGE)
    assert (deleted.exit_code, "its host key has changed" in deleted.err) == (1, True)
    assert writes_on(lab, "pve2") == []
    told = homelab("doctor", "--via", via, **VMS_ONLY)
    assert (told.exit_code, told.out.count("its host key has changed")) == (1, 1), told.out


def test_changed_host_key_of_a_k3s_server_keeps_vms_from_joining_it(lab: Lab, homelab: Homelab) -> None:
    trusted(homelab)
    tamper(homelab, lab.network.outside(1))

    run = homelab(**STRANGE, **ONLY_PVE3)

    assert run.exit_code == 3, run.text
    assert "its host key has changed" in run.err
    assert ready_members(lab) == {"k3s-server"}
    assert nodes_with_running_vm(lab) == ["pve3"]

    assert homelab.at_terminal("y\n", "trust", **STRANGE).exit_code == 0


def test_host_without_a_block_is_checked_once_it_was_trusted_or_can_be(lab: Lab, homelab: Homelab) -> None:
    address = lab.network.node(2)
    settings = VMS_ONLY | {key: None for key in lab.env if key.endswith(("_2", "PVE_IPS"))}
    assert homelab.at_terminal("y\ny\nn\n", "trust", **settings).exit_code == 1
    assert homelab("trust", **settings).exit_code == 0

    assert homelab.at_terminal("y\n", "trust", **settings).exit_code == 0
    tamper(homelab, address)

    changed = homelab("trust", **settings)
    assert (changed.exit_code, "NOT TRUSTED: changed from" in changed.text) == (1, True)
    assert homelab("trust", "pve1", **settings).exit_code == 0

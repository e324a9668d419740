"""API tokens that Proxmox rejects, usually because of a typo in `.env`."""

from __future__ import annotations

import json
import re

import pytest

from pvelab.lab import Lab
from support.scenarios.harness import Homelab

ZEROS = "00000000-0000-0000-0000-000000000000"
REFUSED = "Proxmox rejected the API token root@pam!lab: 401 Authentication failed!"


@pytest.mark.parametrize(
    ("secret", "check"),
    [
        ("<secret>", "API_TOKEN must end with the secret that Proxmox showed when the token was created"),
        (ZEROS[:-1], "API_TOKEN must end with the secret that Proxmox showed when the token was created"),
        (ZEROS, "On a Proxmox host, run:\n    pveum user token list root@pam"),
    ],
    ids=["placeholder", "cut-off", "slip"],
)
def test_wrong_secret_is_reported_and_the_suggested_command_creates_a_working_token(
    lab: Lab, homelab: Homelab, secret: str, check: str
) -> None:
    lab.reset("healthy")

    run = homelab(API_TOKEN=f"root@pam!lab={secret}")

    assert run.exit_code == 1
    error, cure = run.err.split("\n", 1)
    assert error == f"error: {REFUSED}"
    assert check in cure
    assert "delnode" not in cure
    assert re.findall(r"pveum user token (\w+)", cure)[-1] == "add"
    (command,) = re.findall(r"pveum user token add .+", cure)
    (new,) = re.findall(r"API_TOKEN=(\S+=)SECRET", cure)
    made = json.loads(lab.shell("pve1", f"{command} --output-format json"))
    assert homelab(API_TOKEN=f"{new}{made['value']}").exit_code == 0
    assert homelab().exit_code == 0


def test_advice_for_the_only_node_that_rejects_the_token_is_to_check_it_not_remove_it(
    lab: Lab, homelab: Homelab
) -> None:
    lab.reset("healthy")
    lab.fault("on", do="error", wire="api", node="pve3", status=401, text="Authentication failed!")

    run = homelab()

    assert run.exit_code == 3
    assert f"error: pve3: no changes were made: {REFUSED}" in run.err
    assert "If other hosts accept the token, run `pvecm status` on this host" in run.err
    assert "delnode" not in run.err

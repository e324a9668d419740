"""When homelab adds its own SSH key to a VM that refuses it."""

from dataclasses import replace
from unittest.mock import Mock

import pytest

from homelab.clients.proxmox.client import Proxmox
from homelab.clients.ssh.private_keys import LoginKeys
from homelab.clients.ssh.shell import CommandResult
from homelab.context import Context
from homelab.errors import FORBIDDEN, Refused
from homelab.guest.access import own_key
from homelab.model import public_keys
from homelab.report import Report
from unit.builders import CONFIG, node_config, vm

OWN = "ssh-ed25519 AAAAown me@laptop"
ANNA = "ssh-ed25519 AAAAanna anna"


@pytest.fixture
def pve(monkeypatch):
    monkeypatch.setattr(own_key, "find_login_keys", lambda *_: LoginKeys(frozenset({"AAAAown"}), (), True))
    pve = Mock(spec=Proxmox)
    pve.agent_exec.return_value = CommandResult(0, "", "", b"")
    return pve


def authorize(pve, *, keys=f"{ANNA}\n{OWN}", block=None, is_dry_run=False, **values):
    config = replace(CONFIG, nodes=(block or node_config(),), guest=CONFIG.guest._replace(public_keys=keys))
    context = Mock(spec=Context, pve=pve, config=config, is_dry_run=is_dry_run, report=Report())
    found = vm({"ciuser": "ubuntu", "tags": "homelab", **values})
    return own_key.authorize_own_key(context, found, "ubuntu", "192.0.2.5")


def test_only_the_key_of_this_machine_is_added(pve):
    assert authorize(pve)
    assert pve.agent_exec.call_args.kwargs["stdin"].decode() == f"{OWN} (added by homelab)\n"


@pytest.mark.parametrize(
    "situation",
    [
        {"is_dry_run": True},
        {"keys": ANNA},
        {"tags": ""},
        {"name": "of-another-env"},
        {"ciuser": "anna"},
        {"block": node_config(is_adopted=True)},
        {"block": node_config(is_enabled=False)},
        {"tags": "homelab;homelab-unfinished", "sshkeys": public_keys.encode([OWN])},
    ],
)
def test_nothing_is_sent_without_the_right_or_the_need_to_add_the_key(pve, situation):
    assert not authorize(pve, **situation)
    pve.agent_exec.assert_not_called()


def test_token_that_may_not_run_commands_leaves_the_login_refused(pve):
    pve.agent_exec.side_effect = Refused("agent/exec", "permission denied", status=FORBIDDEN)

    assert not authorize(pve)

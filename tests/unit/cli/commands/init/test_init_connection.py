"""What `init` says when it cannot connect to the first node. No test opens a connection."""

from unittest.mock import Mock

import pytest

from homelab.cli.commands.init import connection
from homelab.cli.commands.init.connection import FirstNode, FirstNodeConnector, parse_address_argument
from homelab.cli.commands.init.prompts import Prompts
from homelab.clients.proxmox.api_transport import ApiTransport, UnknownCertificate
from homelab.clients.ssh.host_keys import LoginRefused, UnknownHostKey
from homelab.errors import CannotBegin, NodeFailed, Refused, Unreachable
from homelab.model.settings import ApiToken, Secret
from support.changes import replace
from support.clock import SteppingClock
from support.fake_shell import FakeShell, done
from unit.builders import CONFIG

HOST = "192.0.2.11"
TOKEN = ApiToken("root@pam", "homelab", Secret("canary"))
SECRET = "0f9f7a3e-1c1d-4f0e-9a68-9f2b8a6d1107"
STATUS = [{"type": "node", "name": "pve1", "ip": HOST, "online": 1, "local": 1}]


@pytest.fixture(autouse=True)
def api(monkeypatch):
    """The API of a node whose port is open and whose name only ssh_config resolves."""
    api = Mock(**{"call.return_value": STATUS})
    monkeypatch.setattr(ApiTransport, "call", api.call)
    monkeypatch.setattr(connection.tcp_probe, "TcpProber", Mock())
    monkeypatch.setattr(connection.tcp_probe, "find_resolvable_name", lambda *_: "")
    return api


def refusing(error):
    shell = FakeShell(lambda *_: done())
    shell.connect = shell.run = Mock(side_effect=error)
    return shell


def connector(shell, *answers, token=None):
    """Without answers, it stands for `init --yes`."""
    prompts = Prompts(Mock(**{"answer.side_effect": answers}), uses_defaults=not answers)
    config = replace(CONFIG, api=replace(CONFIG.api, token=token))
    return FirstNodeConnector(prompts, config, Mock(**{"node.return_value": shell}), Mock(), SteppingClock())


def printed(init):
    return "\n".join(call.args[0] for call in init.prompts.questions.report.note.call_args_list)


@pytest.mark.parametrize("text", ["my host", "pve1:port", "admin@pve1"])
def test_invalid_address_argument_is_a_usage_error(text):
    with pytest.raises(CannotBegin, match=f"{text} is not a valid Proxmox address"):
        parse_address_argument(text)


def test_machine_without_pvesh_is_not_a_proxmox_node():
    shell = FakeShell(lambda *_: done(stderr="bash: pvesh: command not found", exit_code=127))

    with pytest.raises(NodeFailed, match="is not a Proxmox host"):
        connector(shell).first_node(HOST)


def test_failure_of_pvesh_is_reported_as_it_is():
    shell = FakeShell(lambda *_: done(stderr="permission denied", exit_code=13))

    with pytest.raises(Refused, match="permission denied"):
        connector(shell).first_node(HOST)


def test_invalid_choice_is_asked_again_and_a_token_replaces_ssh():
    init = connector(refusing(LoginRefused("SSH", "no key")), "maybe", "Token", SECRET)

    first = init.first_node(HOST)

    assert (first.name, first.root, first.token.secret.reveal()) == ("pve1", None, SECRET)
    assert "Enter again or token" in printed(init)


@pytest.mark.parametrize(("address", "port"), [(HOST, CONFIG.api_port), (f"{HOST}:443", 443)])
def test_token_is_offered_after_a_failed_login_if_the_port_of_the_address_is_open(address, port):
    connection.tcp_probe.TcpProber().is_open.side_effect = lambda endpoint: endpoint == (HOST, port)
    init = connector(refusing(LoginRefused("SSH", "no key")), "token", SECRET)

    assert init.first_node(address).host == address


def test_api_failure_asks_for_the_address_again_instead_of_blaming_the_secret(api):
    api.call.side_effect = [Refused("GET /cluster/status", "proxy loop", status=500), STATUS]
    init = connector(refusing(LoginRefused("SSH", "no key")), "token", SECRET, "192.0.2.12", "token", SECRET)

    assert init.first_node(HOST).host == "192.0.2.12"
    assert "proxy loop" in printed(init)
    assert "rejected the token" not in printed(init)


def test_name_that_only_ssh_resolves_is_replaced_by_the_address_of_the_node():
    assert connector(refusing(LoginRefused("SSH")), token=TOKEN).first_node("alias").host == HOST


def test_unknown_certificate_gets_a_cure_that_works_without_an_env_file(api):
    api.call.side_effect = UnknownCertificate("unknown certificate", "", "Run homelab trust.", shown="AB:CD")

    with pytest.raises(UnknownCertificate) as raised:
        connector(refusing(LoginRefused("SSH")), token=TOKEN).first_node(HOST)

    assert raised.value.shown == "AB:CD"
    assert "PROXMOX_CA_BUNDLE" in raised.value.cure
    assert "homelab trust" not in raised.value.cure


def test_server_error_does_not_mean_that_the_token_is_rejected(api):
    api.call.side_effect = Refused("GET /version", "proxy loop", status=500)

    with pytest.raises(Refused):
        connector(None).accepts(TOKEN, FirstNode("pve1", HOST, (), None, None))


def test_untrusted_key_of_another_node_stops_init_but_an_outage_does_not():
    with pytest.raises(UnknownHostKey):
        connector(refusing(UnknownHostKey("unknown key"))).confirm_host_key(HOST)

    init = connector(refusing(Unreachable("SSH", "connection refused")))
    init.confirm_host_key(HOST)
    assert "connection refused" in printed(init)

"""Which keys a login offers, and what its error says about each. The agent is OpenSSH's."""

import os
import socket
import subprocess
import tempfile
import threading
from base64 import b64encode
from contextlib import contextmanager
from unittest.mock import Mock

import paramiko
import pytest

from homelab.clients.ssh import authentication, connect, private_keys
from homelab.clients.ssh.agent import Agent
from homelab.clients.ssh.host_keys import ChangedHostKey, KeyRefused, LoginRefused, PinnedKey, TrustOnFirstUse
from homelab.clients.ssh.key_files import read_public_key
from homelab.clients.ssh.options import SshSettings, resolve_host_options
from homelab.errors import Unreachable
from support.macos import be_a_mac

pytestmark = pytest.mark.slow

HOST_KEY = paramiko.ECDSAKey.generate()


class Server(paramiko.ServerInterface):
    """Accepts the key with one name, and disconnects after too many others, as sshd does."""

    def __init__(self, folder):
        self.folder = folder
        self.accepted = ""
        self.offered = []
        self.max_tries = 6
        self.second_factor = ""
        self.forbidden = []
        self.banner = None

    def serve(self, connection):
        self.transport = paramiko.Transport(connection, disabled_algorithms={"pubkeys": self.forbidden})
        self.transport.add_server_key(HOST_KEY)
        self.transport.start_server(threading.Event(), self)
        return self.transport

    def get_banner(self):
        """Send the message only before the first key, as sshd does."""
        return (None if self.offered else self.banner), "en"

    def get_allowed_auths(self, _user):
        return f"publickey,{self.second_factor}"

    def check_auth_publickey(self, _user, key):
        public = key.public_blob.key_blob if key.public_blob else key.asbytes()
        self.offered += [file.stem for file in self.folder.glob("*.pub") if read_public_key(file) == public]
        if self.offered[-1] == self.accepted:
            return paramiko.AUTH_PARTIALLY_SUCCESSFUL if self.second_factor else paramiko.AUTH_SUCCESSFUL
        if len(self.offered) == self.max_tries:
            self.transport.close()
        return paramiko.AUTH_FAILED

    def check_auth_interactive(self, *_):
        return paramiko.InteractiveQuery("", "", "Code:")

    def check_auth_interactive_response(self, responses):
        return paramiko.AUTH_SUCCESSFUL if responses == ["123456"] else paramiko.AUTH_FAILED


class Laptop:
    def __init__(self, home):
        self.folder = home / ".ssh"
        self.folder.mkdir()
        self.server = Server(self.folder)

    def run(self, *command):
        subprocess.run(command, cwd=self.folder, check=True, capture_output=True, timeout=60)

    def make_keys(self, *keys):
        """Each key is its name, followed by words that describe it."""
        for name, *traits in map(str.split, keys):
            kind = ("rsa", "-b", "1024") if "rsa" in traits else ("ed25519",)
            self.run("ssh-keygen", "-t", *kind, "-N", "", "-C", name, "-f", name)
            if "certified" in traits:
                self.run("ssh-keygen", "-s", name, "-I", "me", f"{name}.pub")
            if "agent" in traits:
                self.run("ssh-add", *(["-c"] if "declined" in traits else []), name)
            if "locked" in traits:
                self.run("ssh-keygen", "-p", "-a", "1", "-N", "secret", "-f", name)
            if "deleted" in traits:
                (self.folder / name).unlink()

    def log_in(self, accepted, config="", trust=None, **settings):
        """Return the names of the keys that were offered."""
        (self.folder / "config").write_text(config)
        self.server.accepted = accepted
        options = resolve_host_options("pve1", 22, SshSettings("root", None, None, self.folder.parent, **settings))
        near, far = socket.socketpair()
        with far, self.server.serve(far):
            connect.log_in(options, connect.SshTarget("pve1"), trust or TrustOnFirstUse(), near).transport.close()
        return self.server.offered

    def fail(self, *args, **settings):
        with pytest.raises(LoginRefused) as refused:
            self.log_in(*args, **settings)
        return refused.value


@pytest.fixture
def socket_path():
    """pytest's own directories can be too long for the name of a socket."""
    with tempfile.TemporaryDirectory(dir="/tmp") as folder:
        yield f"{folder}/agent"


@pytest.fixture
def laptop(tmp_path, monkeypatch, socket_path):
    monkeypatch.setenv("SSH_AUTH_SOCK", socket_path)
    declining = {**os.environ, "SSH_ASKPASS": "false", "SSH_ASKPASS_REQUIRE": "force"}
    with subprocess.Popen(["ssh-agent", "-D", "-a", socket_path], env=declining, stdout=subprocess.PIPE) as agent:
        agent.stdout.readline()
        yield Laptop(tmp_path)
        agent.terminate()


@contextmanager
def silent_agent(path):
    with socket.socket(socket.AF_UNIX) as listener:
        listener.bind(path)
        listener.listen()
        yield


CROWD = [f"other{number} agent" for number in range(7)]
NAMED = "IdentityFile ~/.ssh/lab\n"
ONLY = f"{NAMED}IdentitiesOnly yes\n"


@pytest.mark.parametrize(
    ("keys", "config", "offered"),
    [
        ([*CROWD, "id_ed25519 agent locked"], "", ["id_ed25519"]),
        (["work agent declined", "lab agent"], "", ["work", "lab"]),
        (["id_ed25519 agent", "lab agent rsa"], "", ["id_ed25519", "lab"]),
        (["id_ed25519 locked", "id_rsa rsa"], "", ["id_rsa"]),
        (["id_ed25519 agent locked", "id_rsa rsa"], "", ["id_rsa", "id_ed25519"]),
        (["work agent", "lab agent deleted"], ONLY, ["lab"]),
        (["lab certified"], NAMED, ["lab"]),
        (["lab certified rsa"], NAMED, ["lab", "lab-cert"]),
        (["lab certified agent locked"], ONLY, ["lab", "lab-cert"]),
        (["lab certified agent rsa"], "", ["lab", "lab-cert"]),
        (["id_ed25519", "id_ecdsa certified"], "", ["id_ed25519", "id_ecdsa", "id_ecdsa-cert"]),
    ],
)
def test_keys_are_offered_until_one_logs_in(laptop, keys, config, offered):
    laptop.make_keys(*keys)

    assert laptop.log_in(offered[-1], config) == offered


def test_certificate_may_have_any_name_and_a_damaged_one_is_skipped(laptop):
    laptop.make_keys("lab certified")
    (laptop.folder / "lab-cert.pub").rename(laptop.folder / "signed.pub")
    (laptop.folder / "lab-cert.pub").write_text("cut off")

    assert laptop.log_in("signed", f"{NAMED}CertificateFile ~/.ssh/signed.pub") == ["lab", "signed"]


def test_machine_with_another_host_key_is_offered_nothing(laptop):
    laptop.make_keys("id_ed25519")

    with pytest.raises(ChangedHostKey):
        laptop.log_in("id_ed25519", trust=PinnedKey(()))

    assert laptop.server.offered == []


@pytest.mark.parametrize(
    ("keys", "config", "kind", "why", "first_hint"),
    [
        (["lab locked", "work agent"], NAMED, KeyRefused, "lab has a passphrase", "Add the key to the SSH agent"),
        (["lab locked", "work agent"], ONLY, LoginRefused, "lab has a passphrase", "Add the key to the SSH agent"),
        (["lab locked"], f"{NAMED}IdentityAgent ~/gone", LoginRefused, "passphrase", "Start the SSH agent that"),
        (["lab deleted"], NAMED, LoginRefused, "no SSH agent has the private key", "Start or unlock"),
        (["lab agent declined"], "", LoginRefused, "refused to sign with the key 'lab'", "Unlock"),
        ([*CROWD, "lab agent"], "", KeyRefused, "disconnected before all keys", "Set SSH_KEY_PATH"),
        (CROWD[:6], "", KeyRefused, "(offered: the SSH agent's keys)", "To authorize your key"),
        (["id_ed25519 agent locked"], "", KeyRefused, "id_ed25519)", "To authorize your key"),
    ],
)
def test_first_hint_follows_from_what_happened_to_the_keys(laptop, keys, config, kind, why, first_hint):
    laptop.make_keys(*keys)

    error = laptop.fail("lab", config)

    assert (type(error), why in error.why, error.cure.startswith(first_hint)) == (kind, True, True), error


def test_locked_key_on_a_mac_is_loaded_from_the_keychain_into_the_right_agent(laptop, monkeypatch, socket_path):
    laptop.make_keys("lab locked")
    be_a_mac(monkeypatch)
    monkeypatch.delenv("SSH_AUTH_SOCK")

    error = laptop.fail("lab", f"{NAMED}IdentityAgent {socket_path}")

    assert error.cure.splitlines()[1].endswith(
        f"SSH_AUTH_SOCK={socket_path} ssh-add --apple-use-keychain {laptop.folder}/lab"
    )


def test_hardware_key_needs_an_agent(laptop):
    public = paramiko.Message().add_string("sk-ssh-ed25519@openssh.com").asbytes()
    header = paramiko.Message().add_string("none").add_string("none").add_string("").add_int(1).add_string(public)
    content = b64encode(b"openssh-key-v1\0" + header.asbytes()).decode()
    label = "OPENSSH PRIVATE KEY-----"
    (laptop.folder / "id_ed25519_sk").write_text(f"-----BEGIN {label}\n{content}\n-----END {label}\n")

    error = laptop.fail("")

    assert "hardware key" in error.why
    assert f"ssh-add {laptop.folder}/id_ed25519_sk" in error.cure


@pytest.mark.parametrize("key", ["lab locked", "lab deleted", "lab agent declined locked"])
def test_scheduled_run_is_advised_to_use_a_key_file(laptop, key):
    laptop.make_keys(key)

    assert laptop.fail("lab", NAMED, is_unattended=True).cure.startswith("For scheduled runs, set SSH_KEY_PATH")


def test_agent_is_not_contacted_if_a_file_logs_in(laptop, monkeypatch):
    laptop.make_keys("id_ed25519 locked", "id_ecdsa")
    monkeypatch.setattr(Agent, "list_keys", lambda _: pytest.fail("the agent was asked"))

    assert laptop.log_in("id_ecdsa") == ["id_ecdsa"]


def test_scheduled_run_gives_up_on_a_silent_agent(laptop, monkeypatch, socket_path):
    monkeypatch.setattr(private_keys, "UNATTENDED_TIMEOUT_S", 0.01)

    with silent_agent(f"{socket_path}2"):
        error = laptop.fail("", f"IdentityAgent {socket_path}2", is_unattended=True)

    assert "the SSH agent does not respond" in error.why


@pytest.mark.parametrize(("is_unattended", "limit"), [(False, "within 2m"), (True, "within 5s")])
def test_unanswered_dialog_is_not_followed_by_another(laptop, monkeypatch, is_unattended, limit):
    laptop.make_keys("lab agent", "work agent")
    monkeypatch.setattr(Agent, "sign", Mock(side_effect=TimeoutError))

    assert limit in laptop.fail("lab", is_unattended=is_unattended).why
    assert laptop.server.offered == ["lab"]


def test_time_for_an_approval_does_not_count_against_the_machine(laptop, monkeypatch):
    laptop.make_keys("lab agent")
    asked, overdue = threading.Event(), threading.Event()
    sign, send = Agent.sign, paramiko.Transport.auth_publickey

    def sign_late(*args):
        asked.set()
        overdue.wait(60)
        return sign(*args)

    def send_and_time_out_once(transport, user, key, answered):
        def time_out(_seconds):
            del answered.wait
            asked.wait(60)
            overdue.set()
            return False

        answered.wait = time_out
        send(transport, user, key, answered)

    monkeypatch.setattr(Agent, "sign", sign_late)
    monkeypatch.setattr(paramiko.Transport, "auth_publickey", send_and_time_out_once)

    assert laptop.log_in("lab") == ["lab"]


def test_machine_that_falls_silent_has_not_refused_the_key(laptop, monkeypatch):
    laptop.make_keys("id_ed25519")
    authenticate = connect.authenticate
    monkeypatch.setattr(connect, "authenticate", lambda transport, keys, _: authenticate(transport, keys, 0))
    monkeypatch.setattr(paramiko.Transport, "auth_publickey", lambda *_: None)

    with pytest.raises(Unreachable, match="no SSH connection: no answer to the login"):
        laptop.log_in("id_ed25519")


@pytest.mark.parametrize("old_key", ["id_rsa rsa", "id_rsa rsa certified", "old rsa agent"])
def test_rsa_key_is_skipped_if_the_machine_accepts_none(laptop, old_key):
    laptop.server.forbidden = ["rsa-sha2-256", "rsa-sha2-512"]
    laptop.make_keys(old_key)
    assert "accepts no RSA keys" in laptop.fail("lab").why

    laptop.make_keys("lab agent")
    assert laptop.log_in("lab") == ["lab"]


def test_rsa_key_waits_for_the_list_of_algorithms(laptop, monkeypatch):
    laptop.make_keys("id_rsa rsa")
    keys = private_keys.KeyRing(resolve_host_options("pve1", 22, SshSettings("root", None, None, laptop.folder.parent)))
    transport = Mock(spec=paramiko.Transport, server_extensions={})

    def receive_list(_seconds):
        transport.server_extensions = {"server-sig-algs": b"ssh-ed25519"}

    transport.join = receive_list
    monkeypatch.setattr(authentication, "ALGORITHMS_TIMEOUT_S", float("inf"))

    assert authentication.authenticate(transport, keys, 0) is None
    transport.auth_publickey.assert_not_called()


@pytest.mark.parametrize(
    ("banner", "shown"),
    [(b"Closed.\r\n  Ask Ann \xff\n", "Closed. Ask Ann \ufffd"), (b"x" * 9000, "x" * 400 + "...")],
    ids=["lines", "long"],
)
def test_message_of_the_machine_is_shown_only_if_the_login_fails(laptop, caplog, banner, shown):
    laptop.make_keys("id_ed25519", "lab agent")
    laptop.server.banner = banner
    laptop.log_in("lab").clear()

    assert laptop.fail("").why.endswith(f"; the machine says: {shown}")
    assert "says" not in caplog.text


@pytest.mark.parametrize(
    ("banner", "is_unattended", "waits"),
    [("Open https://a.example", False, True), ("Open https://a.example", True, False), ("Welcome", False, False)],
)
def test_only_a_manual_run_waits_for_a_link_to_be_opened(laptop, monkeypatch, caplog, banner, is_unattended, waits):
    laptop.make_keys("id_ed25519")
    timeouts = []

    def hold(transport, _user, _key, answered):
        transport.auth_handler = paramiko.AuthHandler(transport)
        transport.auth_handler.banner = banner.encode()
        answered.wait = timeouts.append

    monkeypatch.setattr(paramiko.Transport, "auth_publickey", hold)

    with pytest.raises(Unreachable, match=f"the machine says: {banner}"):
        laptop.log_in("id_ed25519", is_unattended=is_unattended)
    assert (120 in timeouts, banner in caplog.text) == (waits, waits)


def test_unfinished_handshake_is_reported_as_a_timeout(laptop, monkeypatch):
    monkeypatch.setattr(paramiko.Transport, "start_client", lambda *_, **__: None)

    with pytest.raises(Unreachable, match="no SSH connection: no answer within"):
        laptop.log_in("")


def test_machine_that_disconnects_at_the_first_key_has_not_refused_it(laptop):
    laptop.make_keys("id_ed25519")
    laptop.server.max_tries = 1

    with pytest.raises(Unreachable, match="no SSH connection"):
        laptop.log_in("")


def test_code_for_a_second_factor_is_read_from_the_terminal(laptop, monkeypatch):
    laptop.make_keys("id_ed25519")
    laptop.server.second_factor = "keyboard-interactive"
    monkeypatch.setattr("builtins.input", lambda: "123456")

    assert laptop.log_in("id_ed25519") == ["id_ed25519"]


@pytest.mark.parametrize("method", ["keyboard-interactive", "password"])
def test_scheduled_run_asks_for_no_second_factor(laptop, monkeypatch, method):
    laptop.make_keys("id_ed25519", "work agent")
    laptop.server.second_factor = method
    monkeypatch.setattr("builtins.input", lambda: "123456")

    error = laptop.fail("id_ed25519", is_unattended=True)

    assert ("but also requires" in error.why, "ssh-copy-id" in error.cure) == (True, False)


def test_only_a_key_that_the_agent_allows_gets_a_valid_signature(laptop):
    laptop.make_keys("work agent declined", "lab agent rsa")
    keys = private_keys.KeyRing(resolve_host_options("pve1", 22, SshSettings("root", None, None, laptop.folder.parent)))
    verified = []

    def verify(_user, key, answered):
        signature = key.sign_ssh_data(b"session", "rsa-sha2-512")
        public = paramiko.PKey.from_type_string(key.get_name(), key.asbytes())
        verified.append(public.verify_ssh_sig(b"session", signature))
        answered.set()

    transport = Mock(spec=paramiko.Transport, auth_publickey=verify, is_authenticated=lambda: verified[-1])
    transport.configure_mock(auth_handler=None, server_extensions={"server-sig-algs": b"rsa-sha2-512"})

    assert connect.authenticate(transport, keys, 0) == read_public_key(laptop.folder / "lab")
    assert verified == [False, True]

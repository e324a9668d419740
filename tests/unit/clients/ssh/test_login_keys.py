"""Which keys this machine can log in with, and whether a new VM would accept one of them."""

import subprocess

import paramiko
import pytest

from homelab.clients.ssh.private_keys import LoginKeys, UsedKey, find_login_keys, identify_used_key
from homelab.errors import NodeFailed
from homelab.vm_manager.preflight.host import check_login, check_user
from support.changes import replace
from unit.builders import GUEST

pytestmark = pytest.mark.slow

PEM = ("-t", "rsa", "-m", "PEM")


@pytest.fixture
def home(tmp_path, monkeypatch):
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.delenv("SSH_AUTH_SOCK", raising=False)
    (tmp_path / ".ssh").mkdir()
    return tmp_path


def made(path, *options, passphrase=""):
    """A new key pair; returns its public half in base64."""
    kind = options or ("-t", "ed25519")
    subprocess.run(["ssh-keygen", "-q", *kind, "-N", passphrase, "-f", str(path)], check=True, timeout=60)
    return path.with_name(f"{path.name}.pub").read_text().split()[1]


def offered(key_path=None):
    return find_login_keys("ubuntu", "192.168.4.50", key_path)


@pytest.mark.parametrize(
    ("options", "passphrase", "is_read"),
    [
        ((), "", True),
        ((), "secret", True),
        (("-t", "ecdsa"), "", True),
        (("-t", "rsa"), "secret", True),
        (PEM, "", True),
        (PEM, "secret", False),
    ],
)
def test_public_half_is_read_from_the_private_key(home, options, passphrase, is_read):
    public = made(home / "key", *options, passphrase=passphrase)
    (home / "key.pub").write_text("of another key")

    keys = offered(home / "key")

    assert keys == LoginKeys(frozenset({public} if is_read else ()), (home / "key",), is_complete=is_read)


@pytest.mark.parametrize("content", ["", "no key", "-----BEGIN OPENSSH PRIVATE KEY-----\nAAAA\n-----END"])
def test_file_that_is_not_a_key_yields_no_keys(home, content):
    (home / "key").write_text(content)
    assert offered(home / "key") == LoginKeys(frozenset(), (home / "key",), is_complete=False)


def test_default_keys_are_those_that_ssh_would_offer(home):
    usual, named = made(home / ".ssh" / "id_ed25519"), made(home / ".ssh" / "lab")
    assert find_login_keys("ubuntu", None, None) == LoginKeys(frozenset({usual}), (home / ".ssh/id_ed25519",), True)

    (home / ".ssh" / "config").write_text("Host 192.168.4.*\n  IdentityFile ~/.ssh/lab\n")

    assert find_login_keys("ubuntu", "192.168.4.50", None) == LoginKeys(frozenset({named}), (home / ".ssh/lab",), True)
    assert find_login_keys("ubuntu", "192.168.5.50", None).public == {usual}
    assert not find_login_keys("ubuntu", None, None).is_complete, "the address from DHCP may be one of those"


@pytest.mark.filterwarnings("ignore::pytest.PytestUnraisableExceptionWarning")  # paramiko leaves a dead agent's socket
def test_agent_is_asked_and_one_without_keys_may_be_locked(home, monkeypatch):
    public = made(home / "in-agent")
    said = subprocess.run(["ssh-agent", "-s"], capture_output=True, text=True, check=True, timeout=10).stdout
    variables = dict(part.split("=", 1) for part in said.replace("\n", "").split(";") if "=" in part)
    monkeypatch.setenv("SSH_AUTH_SOCK", variables["SSH_AUTH_SOCK"])
    monkeypatch.setenv("SSH_AGENT_PID", variables["SSH_AGENT_PID"])
    try:
        assert offered() == LoginKeys(frozenset(), (), is_complete=False)
        subprocess.run(["ssh-add", "-q", str(home / "in-agent")], check=True, timeout=10)
        assert offered() == LoginKeys(frozenset({public}), (), is_complete=True)
        assert offered(home / "in-agent.pub").public == {public}
        made(home / "elsewhere")
        assert offered(home / "elsewhere.pub").public == frozenset()
    finally:
        subprocess.run(["ssh-agent", "-k"], capture_output=True, check=True, timeout=10)
    assert offered() == LoginKeys(frozenset(), (), is_complete=False)


def test_user_that_ubuntu_cannot_create_is_refused():
    def check(user, image):
        check_user("pve1", replace(GUEST, user=user), f"https://images.example/{image}")

    check("me", "noble.img")
    check("admin", "debian-13.qcow2")
    with pytest.raises(NodeFailed) as refused:
        check("admin", "noble-server-cloudimg-amd64.img")
    assert "CLOUD_USER" in refused.value.cure


@pytest.mark.parametrize(
    ("accepted", "public", "is_complete", "said"),
    [
        ("ssh-ed25519 AAA me@desk", {"AAA"}, True, None),
        ("ssh-rsa BBB\nno-pty ssh-ed25519 AAA", {"AAA", "CCC"}, True, None),
        ("cert-authority ssh-ed25519 BBB", {"AAA"}, True, None),
        ("", {"AAA"}, True, None),
        ("ssh-ed25519 BBB", {"AAA"}, False, "may be unable"),
        ("ssh-ed25519 BBB", set(), False, "may be unable"),
        ("ssh-ed25519 BBB", {"AAA"}, True, "would be unable to log in"),
        ("ssh-ed25519 BBB", set(), True, "would be unable to log in"),
    ],
)
def test_only_a_definite_key_mismatch_blocks_a_vm(home, accepted, public, is_complete, said):
    guest = replace(GUEST, public_keys=accepted, public_keys_file=home / "my keys.pub")
    keys = LoginKeys(frozenset(public), (home / "key",) if public else (), is_complete)
    try:
        problem, is_refused = check_login("pve1", guest, keys), False
    except NodeFailed as refusal:
        problem, is_refused = refusal.problem, True

    assert is_refused is (said == "would be unable to log in")
    assert (problem is None) is (said is None)
    if problem:
        assert said in problem.what
        assert problem.cure.endswith(f" >> '{home}/my keys.pub'")


def test_fix_for_a_key_that_only_the_agent_has_copies_its_public_half(home):
    keys = LoginKeys(frozenset({"mine"}), (home / "lab.pub",), is_complete=True)
    guest = replace(GUEST, public_keys="ssh-ed25519 other", public_keys_file=home / "vm.pub")

    with pytest.raises(NodeFailed) as refused:
        check_login("pve1", guest, keys)

    assert refused.value.cure == f"To add the key, run:\n  echo >> {home}/vm.pub\n  cat {home}/lab.pub >> {home}/vm.pub"


def test_key_that_has_logged_in_with_its_certificate_is_not_proposed_for_vms(home):
    path = home / "key"
    public = made(path)
    made(home / "ca")
    subprocess.run(["ssh-keygen", "-q", "-s", home / "ca", "-I", "me", f"{path}.pub"], check=True, timeout=60)
    key = paramiko.Ed25519Key.from_private_key_file(str(path))
    assert identify_used_key(key.asbytes(), [path]) == UsedKey("ssh-ed25519", public, path)

    key.load_certificate(f"{path}-cert.pub")

    assert identify_used_key(key.public_blob.key_blob, [path]) is None


def test_fix_for_a_key_without_any_file_takes_it_from_the_agent(home):
    keys = LoginKeys(frozenset({"mine"}), (), is_complete=True)
    guest = replace(GUEST, public_keys="ssh-ed25519 other", public_keys_file=home / "vm.pub")

    with pytest.raises(NodeFailed) as refused:
        check_login("pve1", guest, keys)

    assert refused.value.cure.endswith(f"ssh-add -L >> {home}/vm.pub")

"""known_hosts and ssh_config read as OpenSSH reads them."""

from __future__ import annotations

import base64
import hashlib
import hmac
from pathlib import Path

import pytest

from homelab.clients.ssh import shell as ssh_shell
from homelab.clients.ssh.connect import SshTarget
from homelab.clients.ssh.host_keys import ChangedHostKey, HostKey, KnownHosts, LoginRefused, UnknownHostKey
from homelab.clients.ssh.options import HostOptions, SshSettings, resolve_host_options
from homelab.errors import Unreachable

KEY = HostKey("ssh-ed25519", "AAAA1111")
OTHER = HostKey("ssh-ed25519", "AAAA2222")
RSA = HostKey("ssh-rsa", "AAAA3333")


def hashed(name: str) -> str:
    salt = b"0123456789abcdef0123"
    digest = hmac.new(salt, name.encode(), hashlib.sha1).digest()
    return f"|1|{base64.b64encode(salt).decode()}|{base64.b64encode(digest).decode()}"


def known(tmp_path: Path, text: str, **options: object) -> KnownHosts:
    path = tmp_path / "known_hosts"
    path.write_text(text)
    return KnownHosts((tmp_path / "missing", path), path, **options)  # type: ignore[arg-type]


@pytest.mark.parametrize(
    ("names", "port"),
    [
        ("pve1", 22),
        ("other,pve1,192.0.2.1", 22),
        ("PVE*", 22),
        ("pve?", 22),
        ("!pve9,pve*", 22),
        ("[pve1]:2222", 2222),
        ("pve1", 2222),
        (hashed("pve1"), 22),
        (hashed("[pve1]:2222"), 2222),
    ],
    ids=[
        "name",
        "list",
        "star",
        "question-mark",
        "other-ruled-out",
        "port",
        "port-falls-back-to-name",
        "hashed",
        "hashed-port",
    ],
)
def test_matching_known_hosts_line_verifies_the_key(tmp_path: Path, names: str, port: int) -> None:
    hosts = known(tmp_path, f"# comment\n\nbroken\n{names} {KEY} a comment\n")
    hosts.check("pve1", port, KEY)
    assert hosts.preferred_key_types("pve1", port) == ("ssh-ed25519",)


@pytest.mark.parametrize(
    "line", ["pve*,!pve1", "pve12", "[pve1]:2223", "|1|no base64|x", hashed("pve2"), "@cert-authority pve1"]
)
def test_line_for_another_host_does_not_verify_the_key(tmp_path: Path, line: str) -> None:
    with pytest.raises(UnknownHostKey):
        known(tmp_path, f"{line} {KEY}\n").check("pve1", 22, KEY)


def test_other_key_of_the_same_type_is_a_change(tmp_path: Path) -> None:
    with pytest.raises(ChangedHostKey):
        known(tmp_path, f"pve1 {OTHER}\n").check("pve1", 22, KEY)


@pytest.mark.parametrize("accepts_new", [False, True])
def test_key_of_another_type_is_a_change(tmp_path: Path, accepts_new: bool) -> None:
    hosts = known(tmp_path, f"pve1 {RSA}\n", accepts_new=accepts_new)
    with pytest.raises(ChangedHostKey):
        hosts.check("pve1", 22, KEY)
    assert hosts.known("pve1", 22) == (RSA,)


def test_revoked_key_is_refused_even_when_checking_is_off(tmp_path: Path) -> None:
    hosts = known(tmp_path, f"pve1 {KEY}\n@revoked * {KEY}\n", accepts_new=True)
    with pytest.raises(ChangedHostKey, match="@revoked"):
        hosts.check("pve1", 22, KEY)


def test_host_key_alias_stands_for_name_and_port(tmp_path: Path) -> None:
    known(tmp_path, f"cluster {KEY}\n", alias="cluster").check("192.0.2.1", 2222, KEY)


def test_accept_new_adds_an_unknown_key_and_refuses_a_changed_one(tmp_path: Path) -> None:
    hosts = known(tmp_path, "", accepts_new=True)
    hosts.check("pve1", 2222, KEY)
    assert (tmp_path / "known_hosts").read_text() == f"[pve1]:2222 {KEY}\n"
    with pytest.raises(ChangedHostKey):
        hosts.check("pve1", 2222, OTHER)


def test_checking_switched_off_accepts_a_new_key_and_no_changed_one(tmp_path: Path) -> None:
    """The certificate of a node's API is trusted by its host key, and the token is sent there."""
    known(tmp_path, f"pve1 {KEY}\n", accepts_new=True).check("pve1", 22, KEY)
    known(tmp_path, "", accepts_new=True).check("pve1", 22, KEY)
    with pytest.raises(ChangedHostKey):
        known(tmp_path, f"pve1 {OTHER}\n", accepts_new=True).check("pve1", 22, KEY)


def test_key_is_added_on_a_line_of_its_own(tmp_path: Path) -> None:
    hosts = known(tmp_path, f"pve2 {OTHER}", accepts_new=True)

    hosts.check("pve1", 22, KEY)

    assert hosts.known("pve2", 22) == (OTHER,)
    assert hosts.known("pve1", 22) == (KEY,)


@pytest.mark.parametrize("encoding", ["utf-8", "utf-16-le", "utf-16-be"])
def test_file_with_a_byte_order_mark_verifies_its_keys_and_takes_a_new_one(tmp_path: Path, encoding: str) -> None:
    hosts = known(tmp_path, "", accepts_new=True)
    hosts.writable.write_bytes(f"\ufeffpve1 {KEY}\r\n".encode(encoding))

    with pytest.raises(ChangedHostKey):
        hosts.check("pve1", 22, OTHER)
    hosts.check("pve2", 22, RSA)

    assert (hosts.known("pve1", 22), hosts.known("pve2", 22)) == ((KEY,), (RSA,))


def test_file_in_two_encodings_is_named_and_its_hosts_do_not_count_as_new(tmp_path: Path) -> None:
    hosts = known(tmp_path, "", accepts_new=True)
    content = f"pve1 {KEY}\r\n".encode("utf-16") + f"pve2 {RSA}\n".encode()
    hosts.writable.write_bytes(content)

    with pytest.raises(Unreachable) as raised:
        hosts.check("pve1", 22, OTHER)

    assert (str(hosts.writable) in raised.value.what, "mixes two encodings" in raised.value.why) == (True, True)
    assert hosts.writable.read_bytes() == content


def test_known_hosts_file_may_have_a_space_in_its_name(tmp_path: Path) -> None:
    (tmp_path / "My Keys").mkdir()
    file = tmp_path / "My Keys" / "known_hosts"
    file.write_text(f"pve1 {KEY}\n")

    options = resolve_host_options("pve1", 22, wanted(tmp_path, f'UserKnownHostsFile "{file}"\n'))

    options.known_hosts.check("pve1", 22, KEY)


def test_key_that_cannot_be_added_is_accepted_with_a_warning(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    hosts = KnownHosts((), tmp_path, accepts_new=True)
    hosts.check("pve1", 22, KEY)
    assert "could not be added" in caplog.text


def wanted(tmp_path: Path, config: str, **changes: object) -> SshSettings:
    (tmp_path / ".ssh").mkdir(exist_ok=True)
    (tmp_path / ".ssh/config").write_text(config)
    values = {"user": None, "key_path": None, "known_hosts": None, "home": tmp_path} | changes
    return SshSettings(**values)  # type: ignore[arg-type]


def test_ssh_config_gives_address_port_user_key_and_host_key_options(tmp_path: Path) -> None:
    (tmp_path / "id").write_text("key")
    config = f"""
        Host pve1
          HostName 192.0.2.9
          Port 2200
          User admin
          IdentityFile {tmp_path}/id
          IdentityFile {tmp_path}/absent
          IdentitiesOnly yes
          HostKeyAlias home
          StrictHostKeyChecking accept-new
          UserKnownHostsFile ~/kh {tmp_path}/kh2
          GlobalKnownHostsFile /dev/null
    """
    options = resolve_host_options("pve1", 22, wanted(tmp_path, config))
    assert (options.host, options.port, options.user) == ("192.0.2.9", 2200, "admin")
    assert (options.key_files, options.uses_all_agent_keys) == ((tmp_path / "id",), False)
    assert options.known_hosts == KnownHosts(
        (tmp_path / "kh", tmp_path / "kh2", Path("/dev/null")), tmp_path / "kh", "home", accepts_new=True
    )


def test_own_settings_win_over_ssh_config(tmp_path: Path) -> None:
    config = "Host *\n User admin\n Port 2200\n IdentityFile ~/.ssh/other\n"
    own = {"user": "root", "key_path": tmp_path / "key", "known_hosts": tmp_path / "known"}
    options = resolve_host_options("pve1", 2222, wanted(tmp_path, config, **own))
    assert (options.user, options.port, options.key_files, options.uses_all_agent_keys) == (
        "root",
        2222,
        (tmp_path / "key",),
        False,
    )
    assert options.known_hosts.writable == tmp_path / "known"
    assert options.known_hosts.files[1:3] == (tmp_path / ".ssh/known_hosts", tmp_path / ".ssh/known_hosts2")


def test_without_ssh_config_the_usual_keys_and_the_agent_are_tried(tmp_path: Path) -> None:
    settings = wanted(tmp_path, "", user="root")
    (tmp_path / ".ssh/id_rsa").write_text("key")
    options = resolve_host_options("pve1", 22, settings)
    assert (options.user, options.key_files, options.uses_all_agent_keys) == ("root", (tmp_path / ".ssh/id_rsa",), True)
    assert not options.known_hosts.accepts_new


def test_key_that_may_not_be_read_does_not_keep_the_others_from_being_offered(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """As after `sudo ssh-keygen`. ssh continues without it too."""
    settings = wanted(tmp_path, "")
    for name in ("id_ed25519", "id_rsa"):
        (tmp_path / ".ssh" / name).write_text("key")
    monkeypatch.setattr("os.access", lambda path, _: path.name != "id_ed25519")  # root may read everything

    options = resolve_host_options("pve1", 22, settings)

    assert (options.key_files, options.unreadable) == ((tmp_path / ".ssh/id_rsa",), (tmp_path / ".ssh/id_ed25519",))


def test_included_files_count_and_end_with_their_own_blocks(tmp_path: Path) -> None:
    config = f"Include {tmp_path}/conf.d/*\nHost pve1\n Include {tmp_path}/more\n User late\n"
    settings = wanted(tmp_path, config)
    (tmp_path / "conf.d").mkdir()
    (tmp_path / "conf.d/a").write_text("Host pve9\n Port 99\n")
    (tmp_path / "conf.d/b").write_text("Host pve1\n Port 2201\n")
    (tmp_path / "more").write_text("Host pve9\n User wrong\n")
    options = resolve_host_options("pve1", 22, settings)
    assert (options.port, options.user) == (2201, "late")


@pytest.mark.parametrize(
    ("line", "command"),
    [
        ("ProxyCommand nc %h %p", "nc pve1 2222"),
        ("ProxyCommand nc %h 100%%", "nc pve1 100%"),
        ("ProxyCommand none", ""),
        ("ProxyCommand none\n ProxyJump jump", ""),
        ("ProxyJump jump", "ssh -W '[pve1]:2222' jump"),
        ("ProxyJump a@first,b@last:2022", "ssh -J a@first -p 2022 -W '[pve1]:2222' b@last"),
        ("ProxyJump b@[fd00::5]:2022", "ssh -p 2022 -W '[pve1]:2222' b@fd00::5"),
        ("ProxyJump ssh://b@last:2022", "ssh -p 2022 -W '[pve1]:2222' b@last"),
    ],
)
def test_proxies_become_the_command_that_openssh_would_run(tmp_path: Path, line: str, command: str) -> None:
    assert resolve_host_options("pve1", 2222, wanted(tmp_path, f"Host *\n {line}\n")).proxy == command


def test_unusable_ssh_config_is_named(tmp_path: Path) -> None:
    with pytest.raises(Unreachable, match="ssh_config") as bad:
        resolve_host_options("pve1", 22, wanted(tmp_path, "Host pve1\n  nonsense\n"))
    assert ".ssh/config" in bad.value.cure


def test_ssh_config_that_others_may_write_comes_with_the_command_that_forbids_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """ssh checks this only for the file in the home directory from /etc/passwd."""
    ssh = tmp_path / "ssh"
    ssh.write_text('#!/bin/sh\necho "Bad owner or permissions on /home/me/.ssh/config" >&2; exit 255\n')
    ssh.chmod(0o700)
    monkeypatch.setenv("PATH", str(tmp_path))

    with pytest.raises(Unreachable, match="Bad owner or permissions") as bad:
        resolve_host_options("pve1", 22, wanted(tmp_path, ""))

    assert bad.value.cure.endswith("\n  chmod go-w /home/me/.ssh/config")


@pytest.mark.parametrize(
    ("value", "accepts_new"),
    [("no", True), ("No", True), ("off", True), ("accept-new", True), ("ask", False), ("yes", False)],
)
def test_checking_values_of_openssh_are_understood(tmp_path: Path, value: str, accepts_new: bool) -> None:
    options = resolve_host_options("pve1", 22, wanted(tmp_path, f"Host *\n  StrictHostKeyChecking {value}\n"))

    assert options.known_hosts.accepts_new is accepts_new


@pytest.mark.parametrize(
    "config",
    [
        "Match host=192.0.2.11\n  Port 2222",
        "Match final all\n  GSSAPIAuthentication yes\nHost 192.0.2.*\n  Port 2222 # the nodes",
        "Host pve9\n  Include {home}/nodes\nHost *\n  Port 2222",
    ],
    ids=["condition-with-an-equals-sign", "as-fedora-begins-its-settings", "host-line-in-a-file-for-another-host"],
)
def test_host_blocks_match_as_in_openssh(tmp_path: Path, config: str) -> None:
    (tmp_path / "nodes").write_text("Host 192.0.2.*\n  Port 99\n")

    assert resolve_host_options("192.0.2.11", 22, wanted(tmp_path, config.format(home=tmp_path))).port == 2222


def test_names_of_keys_may_depend_on_the_machine(tmp_path: Path) -> None:
    keys = [tmp_path / ".ssh" / "pve1", tmp_path / "My Keys" / "root"]
    settings = wanted(tmp_path, 'IdentityFile ~/.ssh/%h\nIdentityFile "%d/My Keys/%r"\n', user="root")
    keys[1].parent.mkdir()
    for key in keys:
        key.write_text("key")

    assert resolve_host_options("pve1", 22, settings).key_files == tuple(keys)


def test_without_ssh_its_configuration_is_left_out_with_a_warning(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setenv("PATH", str(tmp_path))

    options = resolve_host_options("pve1", 2222, wanted(tmp_path, "Host *\n  HostName pve9\n", user="root"))

    assert (options.host, options.port, options.user) == ("pve1", 2222, "root")
    assert options.known_hosts.writable == tmp_path / ".ssh" / "known_hosts"
    assert f"{tmp_path}/.ssh/config is not used: ssh cannot be started" in caplog.text


@pytest.mark.parametrize(
    ("named", "agent"),
    [
        ("none", ""),
        ("SSH_AUTH_SOCK", "/run/usual"),
        ("$OTHER", "/run/other"),
        ("${OTHER}.sock", "/run/other.sock"),
        ("%d/agent", "~/agent"),
        ("~/agent", "~/agent"),
        ("$UNKNOWN", ""),
    ],
)
def test_agent_is_named_as_openssh_allows(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, named: str, agent: str
) -> None:
    for name, value in {"SSH_AUTH_SOCK": "/run/usual", "OTHER": "/run/other", "HOME": str(tmp_path)}.items():
        monkeypatch.setenv(name, value)
    monkeypatch.delenv("UNKNOWN", raising=False)
    assert resolve_host_options(
        "pve1", 22, wanted(tmp_path, f"Host *\n IdentityAgent {named}\n")
    ).agent == agent.replace("~", str(tmp_path))


def test_machine_with_an_unknown_key_is_not_connected_to_again_until_that_is_trusted(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The sshd of Proxmox VE 9 drops all connections of an address that has made some 15 without a login."""
    hosts, connections = known(tmp_path, ""), []

    def log_in(options: HostOptions, *_: object) -> None:
        connections.append(options.host)
        hosts.check("pve1", 22, KEY)
        raise LoginRefused("SSH to pve1")

    monkeypatch.setattr(ssh_shell, "log_in", log_in)
    shell = ssh_shell.Shell(lambda: HostOptions("pve1", 22, "root", (), False, "", "", hosts), SshTarget("pve1"))
    for _ in range(3):
        with pytest.raises(UnknownHostKey):
            shell.connect()
    assert len(connections) == 1

    (tmp_path / "known_hosts").write_text(f"pve1 {KEY}\n")

    with pytest.raises(LoginRefused):
        shell.connect()

"""Explains a login for which no key has worked. The hints follow from what happened to each key."""

import os
import shlex
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import NamedTuple

from homelab.clients.ssh.host_keys import KeyRefused, LoginRefused
from homelab.clients.ssh.key_files import PUBLIC_SUFFIX
from homelab.clients.ssh.private_keys import KeyResult, KeyRing, KeySource
from homelab.errors import join_hints, run_hint
from homelab.runtime.durations import format_duration
from homelab.runtime.invocation import is_on_macos

KEYGEN_COMMAND = "ssh-keygen -t ed25519"
NAME_THE_KEY = "Set SSH_KEY_PATH to the key for this machine, or to its .pub file if only the SSH agent has the key."
START_THE_AGENT = "Start or unlock the SSH agent, or set SSH_KEY_PATH."
SCHEDULE_NEEDS_FILE = "For scheduled runs, set SSH_KEY_PATH to a key file without a passphrase."


class Obstacle(NamedTuple):
    """What has kept a key from logging in, although the machine has not refused it."""

    why: str
    cure: str


def explain_failed_login(keys: KeyRing, what: str, host: str, user_key: str) -> LoginRefused:
    """Return the error for the failed login. It is a KeyRefused if authorizing a key on the machine may help.

    `host` is the machine's name for ssh, and `user_key` the key in `.env` for its user.
    """
    options = keys.options
    refused = keys.list_sources(KeyResult.REFUSED)
    obstacle = next(_list_obstacles(keys), None)
    # The obstacle is the whole explanation if the machine has refused no key, or has accepted one as a first factor.
    if obstacle and (not refused or keys.list_sources(KeyResult.NOT_ENOUGH)):
        return LoginRefused(what, add_banner(obstacle.why, keys), obstacle.cure)

    # The key to authorize is the first file that was refused, or else the first configured one.
    file = next((source for source in (*refused, *options.key_files) if isinstance(source, Path)), None)
    key_option = f"-i {_quote(file)} " if file else ""
    commands = [f"ssh-copy-id {key_option}-p {options.port} {options.user}@{host}"]

    if not refused:  # there is no obstacle either, so there was no key at all
        commands.insert(0, KEYGEN_COMMAND)
        why, cure = _explain_missing_key(keys, commands)
    elif obstacle:
        why = f"{_describe_refusal(refused)}, and {obstacle.why}"
        cure = join_hints(obstacle.cure, run_hint("If ssh cannot log in either, authorize your key:", *commands))
    else:
        why = _describe_refusal(refused)
        cure = join_hints(
            run_hint("To authorize your key on that machine, run:", *commands),
            f"To log in with another key or user, set SSH_KEY_PATH or {user_key}.",
        )

    public_key = _quote(str(file).removesuffix(PUBLIC_SUFFIX) + PUBLIC_SUFFIX) if file else ""
    hint = obstacle.cure if obstacle else ""
    why = add_banner(why, keys)
    return KeyRefused(
        what, why, cure, user=options.user, public_key=public_key, commands=commands, untried_key_hint=hint
    )


def add_banner(why: str, keys: KeyRing) -> str:
    """Add the machine's own message to the cause of a failed login, if it has sent one."""
    return f"{why}; the machine says: {keys.banner}" if keys.banner else why


def _describe_refusal(refused: Sequence[KeySource]) -> str:
    names = dict.fromkeys(str(source) if isinstance(source, Path) else "the SSH agent's keys" for source in refused)
    return f"authentication failed (offered: {', '.join(names)})"


def _list_obstacles(keys: KeyRing) -> Iterator[Obstacle]:
    """Yield the obstacles, beginning with the one that most probably concerns the right key."""
    for source in keys.list_sources(KeyResult.NOT_ENOUGH):
        yield Obstacle(
            f"the machine accepts the key {source}, but also requires a password, a code or a second key",
            "In sshd_config on that machine, set `AuthenticationMethods publickey` for this user and address.",
        )
    for source in keys.list_sources(KeyResult.NOT_APPROVED):
        yield Obstacle(
            f"the SSH agent did not sign with the key {source} within {format_duration(keys.agent.timeout_s)}",
            _advise_on_signing(keys),
        )
    if locked := keys.list_sources(KeyResult.LOCKED):
        yield Obstacle(f"the private key {locked[0]} has a passphrase", _advise_on_adding(keys, locked))
    for source in keys.list_sources(KeyResult.ON_HARDWARE):
        yield Obstacle(f"the hardware key {source} is not in an SSH agent", _advise_on_adding(keys, [source]))
    if keys.list_sources(KeyResult.NOT_OFFERED):
        yield Obstacle("the machine disconnected before all keys had been offered", NAME_THE_KEY)
    for source in keys.list_sources(KeyResult.NOT_SIGNED):
        yield Obstacle(f"the SSH agent refused to sign with the key {source}", _advise_on_signing(keys))
    yield from _list_unusable_files(keys)
    for source in keys.list_sources(KeyResult.NOT_IN_AGENT):
        cure = SCHEDULE_NEEDS_FILE if keys.options.is_unattended else START_THE_AGENT
        yield Obstacle(f"no SSH agent has the private key for {source}", cure)
    for source in keys.list_sources(KeyResult.RSA_FORBIDDEN):
        cure = join_hints(NAME_THE_KEY, run_hint("If you have no other key, create one:", KEYGEN_COMMAND))
        yield Obstacle(f"the machine accepts no RSA keys, such as {source}", cure)


def _list_unusable_files(keys: KeyRing) -> Iterator[Obstacle]:
    for source in keys.list_sources(KeyResult.MISSING):
        yield Obstacle(f"the private key {source} cannot be read (no such file)", "Check SSH_KEY_PATH.")
    for source in keys.list_sources(KeyResult.FORBIDDEN):
        cure = join_hints(_advise_on_owning(source), "Check SSH_KEY_PATH.")
        yield Obstacle(f"the private key {source} cannot be read (Permission denied)", cure)
    for source in keys.list_sources(KeyResult.UNPARSABLE):
        cure = join_hints(
            run_hint("If the key has a passphrase, add it to the SSH agent:", _format_ssh_add(keys, source)),
            run_hint("Otherwise, let OpenSSH rewrite the key file:", f"ssh-keygen -p -f {_quote(source)}"),
        )
        yield Obstacle(f"the private key cannot be parsed: {source}", cure)


def _advise_on_signing(keys: KeyRing) -> str:
    if keys.options.is_unattended:
        return SCHEDULE_NEEDS_FILE
    return join_hints(
        "Unlock your password manager or plug in your hardware key, then try again and approve the request.",
        "To log in with another key, set SSH_KEY_PATH.",
    )


def _advise_on_adding(keys: KeyRing, files: Sequence[KeySource]) -> str:
    """Return the hints that get these keys into the agent."""
    if keys.options.is_unattended:
        return SCHEDULE_NEEDS_FILE
    text = "Add the key to the SSH agent:"
    start = []
    if keys.agent_keys is None and _is_agent_from_config(keys):
        text = "Start the SSH agent that IdentityAgent names in ssh_config, and add the key:"
    elif keys.agent_keys is None:
        text = "Start an SSH agent and add the key, then try again in the same terminal:"
        start = ['eval "$(ssh-agent)"']
    add = _format_ssh_add(keys, *files)
    if not is_on_macos():
        return run_hint(text, *start, add)
    return join_hints(
        run_hint(text, *start, _format_ssh_add(keys, "--apple-use-keychain", *files)),
        run_hint("If you do not want its passphrase in your keychain, add it like this instead:", add),
    )


def _is_agent_from_config(keys: KeyRing) -> bool:
    return keys.agent.path not in ("", os.environ.get("SSH_AUTH_SOCK"))


def _format_ssh_add(keys: KeyRing, *arguments: KeySource) -> str:
    """Return an ssh-add command for the agent that a login uses. ssh-add does not read ssh_config."""
    variable = f"SSH_AUTH_SOCK={_quote(keys.agent.path)} " if _is_agent_from_config(keys) else ""
    return f"{variable}ssh-add {' '.join(map(_quote, arguments))}"


def _advise_on_owning(file: KeySource) -> str:
    return run_hint("If this is your key, take ownership of it:", f'sudo chown "$USER" {_quote(file)}')


def _explain_missing_key(keys: KeyRing, commands: Sequence[str]) -> Obstacle:
    """Explain why there was no key to offer. `commands` create and authorize one."""
    if unreadable := keys.options.unreadable:
        why = f"{unreadable[0]} cannot be read"
        cure = join_hints(_advise_on_owning(unreadable[0]), "To use another key, set SSH_KEY_PATH.")
    elif keys.agent.path:
        agent_problem = "does not respond" if keys.agent_keys is None else "has no usable key"
        why = f"no private key file, and the SSH agent {agent_problem}"
        cure = join_hints(START_THE_AGENT, run_hint("If you have no key yet, create one and authorize it:", *commands))
    else:
        why = "no private key file, and no SSH agent"
        cure = join_hints(
            run_hint("Create a key and authorize it:", *commands),
            "If you already have a key elsewhere, set SSH_KEY_PATH.",
        )
    return Obstacle(f"there is no SSH key to log in with: {why}", cure)


def _quote(word: KeySource) -> str:
    return shlex.quote(str(word))

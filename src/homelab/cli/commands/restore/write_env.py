"""`restore FILE ADDRESS`: gets access to a Proxmox as `init` does, and writes the backup's `.env` for it."""

from __future__ import annotations

import argparse
import shlex
from collections.abc import Mapping, Sequence
from contextlib import suppress
from itertools import groupby
from pathlib import Path

from homelab import config
from homelab.cli.commands.init.add_nodes import backup_suffix
from homelab.cli.commands.init.connection import Connection, FirstNode
from homelab.cli.commands.init.defaults import Block, Setting
from homelab.cli.commands.init.discovery import Inventory
from homelab.cli.commands.init.prompts import Prompts
from homelab.cli.commands.init.write_env import CONNECTION_KEYS, FirstFile, connection_block, only_in_environment
from homelab.cli.commands.restore.checks import NOT_RESTORED
from homelab.cli.commands.restore.inventory import answering, cluster_in
from homelab.cli.commands.restore.node_mapping import NONE, OPTION, Choices, on_new_nodes
from homelab.cli.common import NO_TERMINAL
from homelab.clients.proxmox.discovery import find_member
from homelab.config import files, writer
from homelab.config.build import TOKEN_KEYS
from homelab.config.env_file import SECRET_KEYS, number_of
from homelab.context import lifecycle
from homelab.context.trust import Identities, Questions
from homelab.errors import CannotBegin, ConfigError, HomelabError
from homelab.k3s_manager.backup.manifest import Backup
from homelab.model.settings import Config, Via
from homelab.report import Report
from homelab.runtime.clock import Clock, day_of
from homelab.runtime.invocation import command

OWN_FILES = ("SSH_KEY_PATH", "SSH_PUBKEY_PATH", "SSH_KNOWN_HOSTS")
"""Files that may have been lost with their machine. Without their keys, the usual ones of this machine are used."""
OWN_PLACES = ("KUBECONFIG", "BACKUP_DIR")
"""The same for what homelab writes, whose folder has to be there."""
PINNED = ("PROXMOX_CA_BUNDLE", "PROXMOX_FINGERPRINT_")


def add_arguments(parser: argparse.ArgumentParser) -> None:
    where = "of a node, if Proxmox was installed anew or this machine has no .env: writes the .env of the backup for it"
    parser.add_argument("address", nargs="?", default="", metavar="ADDRESS", help=where)
    what = f"with ADDRESS: this node, storage or bridge takes the place of that one (or: OLD={NONE}); repeatable"
    parser.add_argument(OPTION, action="append", default=[], type=_pair, metavar="OLD=NEW", help=what)


def _pair(text: str) -> tuple[str, str]:
    old, _, new = text.partition("=")
    if not (old and new):
        raise argparse.ArgumentTypeError("give an old name and a new one, such as local-lvm=local-zfs")
    return old, new


def settings_for(backup: Backup, given: argparse.Namespace, report: Report, clock: Clock) -> Config:
    """Those of `.env`, which is written first if an address is given. Raises ConfigError or HomelabError."""
    if given.address:
        questions = Questions(report)
        prompts = Prompts(questions, takes_defaults=given.yes or not questions.can_be_asked)
        with report.details():
            return config.load(_env_for_address(backup, given, prompts, clock), Via(given.via))
    if given.place or not (writer.existing_file(given.env) or any(map(number_of, writer.written(None).values))):
        why = f"{OPTION} needs an ADDRESS" if given.place else "there is no .env"
        again = command("restore", shlex.quote(str(given.file.absolute())), "ADDRESS")
        raise CannotBegin(NOT_RESTORED, why, f"with the address of a Proxmox node, this writes one: {again}")
    return config.load(given.env, Via(given.via))


def _env_for_address(backup: Backup, given: argparse.Namespace, prompts: Prompts, clock: Clock) -> Path:
    """Write the file, unless the one that is there works with that Proxmox; returns its path."""
    report = prompts.questions.report
    existing = writer.existing_file(given.env)
    path = existing or config.path_for_new(given.env)
    before = _loaded(existing)
    environment = config.without_file()[1]
    own = {key: text for key, text in writer.written(existing).values.items() if key not in environment}
    values, left_out = _for_this_machine(backup.env, own, environment)
    general = config.without_file({**values, **environment})[0]
    report.secrets = lifecycle.secrets_in(general, report) + (lifecycle.secrets_in(before, report) if before else ())
    identities = Identities(lifecycle.trust_store(report), prompts.questions)
    with lifecycle.shells_for(general, identities) as shells:
        connection = Connection(prompts, general, shells, identities, clock, again="the same command again")
        first = connection.first_node(given.address)
        if before and _works(before, first, connection):
            return path
        _refuse_beside_servers(backup)
        if general.api.token and not connection.accepts(general.api.token, first):
            cure = f"unset {' '.join(key for key in TOKEN_KEYS if key in environment)}; then the same command again"
            raise CannotBegin(NOT_RESTORED, "this Proxmox does not know the API token of your environment", cure)
        online = [one for one in first.members if one.is_online or one.is_local]
        for member in online if first.root else ():
            if not member.is_local:
                connection.confirm_host_key(member.address or member.name)
        found = Inventory(prompts, general, shells, first).nodes(online)
        off = [one for one in first.members if one not in online]
        values = on_new_nodes(values, backup, found, off, Choices(prompts, dict(given.place)))
        if given.dry_run or (prompts.takes_defaults and not given.yes):
            cure = "leave out --dry-run: you are asked before each step" if given.dry_run else "to agree, add: --yes"
            why = "a dry run changes nothing" if given.dry_run else NO_TERMINAL
            raise CannotBegin(f"{path} has to be written first", why, cure)
        secrets = [Setting(key, own[key]) for key in SECRET_KEYS if key in own and key not in TOKEN_KEYS]
        for line in left_out:
            prompts.say(line)
        if not secrets:
            prompts.say("A backup has no CLOUD_PASSWORD, PING_URL or NOTIFY_URL: add those that you had.")
        file = FirstFile(
            prompts,
            path,
            day_of(clock.now()),
            [connection_block(environment), *_blocks(values)],
            [key for key in only_in_environment(environment) if key not in values],
            written_by="restore",
            secrets=secrets,
            backup_suffix=backup_suffix(clock) if existing else "",
        )
        file.confirm_and_write(first, general)
    prompts.say(f"{path} is written.")
    return path


# --- what is there ----------------------------------------------------------------------------------------------------


def _loaded(path: Path | None) -> Config | None:
    with suppress(ConfigError):
        return config.load(path, Via.AUTO) if path else None
    return None


def _works(settings: Config, first: FirstNode, connection: Connection) -> bool:
    """Are these the settings for this very Proxmox, as an earlier attempt has written them?"""
    token = settings.api.token
    are_members = all(find_member(node, first.members) for node in settings.nodes_in_run)
    return are_members and token is not None and connection.accepts(token, first)


def _refuse_beside_servers(backup: Backup) -> None:
    """Before `.env` is touched, by which a cluster that lives is still kept."""
    if alive := answering(cluster_in(backup).servers):
        raise HomelabError(
            f"{NOT_RESTORED} beside a k3s server that lives",
            ", ".join(f"{name} answers at {address}" for name, address in alive.items()),
            f"this brings missing VMs back: {command()} (on a machine without .env, first: {command('init ADDRESS')}); "
            f"only if the cluster is to move here: switch {', '.join(alive)} off; then the same command again",
        )


# --- the new file -----------------------------------------------------------------------------------------------------


def _for_this_machine(
    saved: Mapping[str, str], own: Mapping[str, str], environment: Mapping[str, str]
) -> tuple[dict[str, str], list[str]]:
    """The keys of a backup with what `own`, this machine's `.env`, says of the machine; and why some are left out."""
    values = {**saved, **{key: own[key] for key in (*OWN_FILES, *OWN_PLACES) if key in own}}
    values |= {key: environment[key] for key in ("SSH_PUBKEY_PATH", "IMAGE_SIGNING_KEY") if key in environment}
    replaced = {*TOKEN_KEYS, *(environment.keys() & CONNECTION_KEYS)}
    values = {key: text for key, text in values.items() if key not in replaced}
    reasons = {key: why for key, text in values.items() if (why := _why_left_out(key, text))}
    lines = [f"{key} is left out: {why}." for key, why in reasons.items()]
    return {key: text for key, text in values.items() if key not in reasons}, lines


def _why_left_out(key: str, text: str) -> str:
    """Empty for a key that stays."""
    if key.startswith(PINNED):
        return "a new Proxmox has other certificates, which are read over SSH until you set it again"
    if key in OWN_FILES and files.is_missing(text, may_be_new=False):
        return f"this machine has no {text}"
    if key in OWN_PLACES and files.is_missing(text, may_be_new=True):
        return f"this machine has no folder for {text}"
    return ""


def _blocks(values: Mapping[str, str]) -> Sequence[Block]:
    """The general keys, then those of each node."""

    def node_of(setting: Setting) -> int:
        return int(number_of(setting.key) or 0)

    settings = sorted((Setting(key, text) for key, text in values.items() if text), key=node_of)
    return [list(block) for _, block in groupby(settings, node_of)]

"""`init` beside a `.env` that is there: it adds the nodes that the Proxmox cluster has got since."""

from __future__ import annotations

import re
import shlex
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import NamedTuple

from homelab import config
from homelab.cli.commands.init import api_token
from homelab.cli.commands.init.connection import UNAUTHORIZED, Connection, FirstNode, given_address
from homelab.cli.commands.init.defaults import Block, env_lines
from homelab.cli.commands.init.discovery import Inventory
from homelab.cli.commands.init.node_keys import OtherNodes
from homelab.cli.commands.init.prompts import NotWanted, Prompts
from homelab.cli.commands.init.write_env import CONNECTION_KEYS, SERVERS
from homelab.clients.proxmox.api_transport import UnknownCertificate
from homelab.clients.proxmox.client import Proxmox
from homelab.clients.proxmox.discovery import FoundNodes, find_nodes, is_in
from homelab.clients.ssh.host_keys import UnknownHostKey
from homelab.clients.ssh.shell import Shells
from homelab.config import writer
from homelab.config.build import TOKEN_KEYS
from homelab.config.parsers import host_and_port
from homelab.context import lifecycle
from homelab.context.trust import Identities
from homelab.errors import CannotBegin, ChangedIdentity, HomelabError, NodeFailed, Refused, Unreachable
from homelab.model import Member
from homelab.model.settings import Config, Via, is_address
from homelab.runtime.clock import Clock, day_of
from homelab.runtime.invocation import command
from homelab.state.vm_notes import stamp

SHARED_WITH_OTHERS = (SERVERS, *(key for key in CONNECTION_KEYS if key != "PROXMOX_CA_BUNDLE"))
"""Settings that also hold for a machine outside the Proxmox cluster, whose CA is another one."""


@dataclass(frozen=True, slots=True)
class ExistingFile:
    """The settings that are there. `path` is None if all of them come from the environment."""

    path: Path | None
    written: writer.Written
    config: Config
    via: Via

    @property
    def place(self) -> str:
        return str(self.path or "your environment")

    @property
    def command_of_run(self) -> str:
        """The command for a run with these settings."""
        return command(*(("--via", "ssh") if self.via is Via.SSH else ()))

    @property
    def path_for_nodes(self) -> Path | None:
        """The file, unless nodes are set in the environment, so that further ones belong there too."""
        is_elsewhere = any(writer.is_in_environment(node.key("NODE")) for node in self.config.nodes)
        return None if is_elsewhere else self.path


def read_existing(named: Path | None) -> ExistingFile | None:
    """The settings that a run would use; None if they name no node. Raises ConfigError if they cannot be used.

    Without an API token they are for --via ssh.
    """
    path = writer.existing_file(named)
    if path is None and named:
        return None
    written = writer.written(path)
    if not any(key.startswith("NODE_") and key.removeprefix("NODE_").isdigit() for key in written.values):
        return None
    via = Via.AUTO if written.values.keys() & {*TOKEN_KEYS} else Via.SSH
    return ExistingFile(path, written, config.load(path, via), via)


def add_new_nodes(file: ExistingFile, given: str, prompts: Prompts, clock: Clock) -> list[str]:
    """Show the lines for new members of the cluster, and write them if the user agrees. Returns the nodes' names.

    `given` is the address of a machine that the user expects to be new; empty for none. Raises NotWanted if there are
    new nodes and nothing was written, and other HomelabErrors.
    """
    report = prompts.questions.report
    report.secrets = lifecycle.secrets_in(file.config, report)
    for warning in file.config.warnings:
        report.warn(warning)
    identities = Identities(lifecycle.trust_store(report), None if prompts.takes_defaults else prompts.questions)
    with lifecycle.shells_for(file.config, identities) as shells:
        search = partial(find_nodes, shells=shells, on_fallback=report.fallback, clock=clock, certificates=identities)
        if lost := api_token.find_lost(file.config, lambda: search(file.config, via=Via.SSH)):
            api_token.make_again(lost, prompts, backup_suffix(clock))
            file = replace(file, config=config.load(file.path, file.via))
        found = search(file.config, via=file.via)
        if found.status is None or not found.links:
            what, why, cure = next(iter(found.problems.values()))
            another = f"or, if that file is not for this home, have another one written: {command('--env FILE init')}"
            raise NodeFailed(f"{file.place} leads to no Proxmox node: {what}", why, f"{cure}; {another}")
        host = _host_of_given(file, given, found, Connection(_silent(prompts), file.config, shells, identities, clock))
        blocks = _proposed(file, found, host, prompts, shells, clock)
    if not blocks:
        return []
    _show_and_write(file, blocks, given, prompts, clock)
    return [block[0].value for block in blocks]


def backup_suffix(clock: Clock) -> str:
    return stamp(clock.now()).replace(":", "-")


def _silent(prompts: Prompts) -> Prompts:
    """For a connection that either comes about or fails: other addresses are not asked for."""
    return Prompts(prompts.questions, takes_defaults=True)


# --- the machine that the user names ----------------------------------------------------------------------------------


def _host_of_given(file: ExistingFile, given: str, found: FoundNodes, connection: Connection) -> dict[str, str]:
    """The address that the user gave, by the name of its node, if the cluster has another one for that.

    Raises CannotBegin if the machine is not in the cluster. It may have the name of one that is, so it is asked.
    """
    if not given or found.status is None:
        return {}
    host, _ = host_and_port(given_address(given))
    members = found.status.members
    if any(host == member.address for member in members):
        return {}
    try:
        node = connection.first_node(given)
    except Refused as refused:
        is_token_good = any(not link.uses_ssh for link in found.links.values())
        if refused.status != UNAUTHORIZED or not is_token_good:
            raise
        raise _outside(file, given, "", found) from refused
    except (UnknownHostKey, UnknownCertificate, ChangedIdentity):
        raise
    except Unreachable as error:
        if any(host.lower() == member.name.lower() for member in members):
            return {}
        cure = f"correct the address; or leave it out, which finds all nodes of your cluster: {command('init')}"
        raise NodeFailed(f"no Proxmox node answers at {given}", error.why, cure) from error
    if not is_in(found.status, next((one for one in node.members if one.is_local), None)):
        raise _outside(file, given, node.name, found)
    return {node.name: node.host}


def _outside(file: ExistingFile, given: str, name: str, found: FoundNodes) -> CannotBegin:
    """The error that a machine is in another cluster than the nodes of the file, or in none.

    `name` is empty if it did not say how it is called.
    """
    members = ", ".join(sorted(one.name for one in found.status.members)) if found.status else ""
    new_file = (file.path or Path(".env")).with_name(f".env.{name or 'other'}")
    shared = {key: file.written.values[key] for key in SHARED_WITH_OTHERS if key in file.written.values}
    own = [
        *(f"{key}={shlex.quote(value)}" for key, value in shared.items()),
        command("--env", shlex.quote(str(new_file)), "init", shlex.quote(given)),
    ]
    return CannotBegin(
        f"{f'{name} at ' if name else ''}{given} is not in the Proxmox cluster of {file.place}",
        f"that has {members}, and one .env serves one cluster",
        "make it a member of that cluster before it has VMs (in Proxmox: Datacenter, Cluster), and run init again; or "
        f"have an .env of its own written: {' '.join(own)}",
    )


# --- the lines --------------------------------------------------------------------------------------------------------


class NewMembers(NamedTuple):
    """Members of the Proxmox cluster that `.env` does not have; `commented_out` are the keys of those behind a #."""

    members: tuple[Member, ...]
    commented_out: Mapping[str, str]


def new_members(members: Iterable[Member], known: Collection[str], commented_out: Mapping[str, str]) -> NewMembers:
    """`known` are the nodes that `.env` has, by name or address; `commented_out` are the values behind a #, by key."""
    named = {name for text in known for name in _names(text)}
    skipped = {
        name: key
        for key, text in commented_out.items()
        if re.fullmatch(r"NODE_(HOST_)?\d+", key)
        for name in _names(text)
    }
    unknown = sorted(
        (one for one in members if not named & {one.name.lower(), one.address}), key=lambda member: member.name
    )
    found = {one.name: skipped.get(one.name.lower()) or skipped.get(one.address, "") for one in unknown}
    return NewMembers(
        tuple(one for one in unknown if not found[one.name]), {name: key for name, key in found.items() if key}
    )


def _names(text: str) -> set[str]:
    """What a node is called if `.env` has this text for it: pve1.lan is pve1 too."""
    name = text.lower()
    return {name, name if is_address(name) else name.partition(".")[0]} - {""}


def _proposed(
    file: ExistingFile, found: FoundNodes, hosts: dict[str, str], prompts: Prompts, shells: Shells, clock: Clock
) -> list[Block]:
    """The lines for each new node, with the next free numbers. Raises NotWanted if none of them can be used yet."""
    members = [
        member._replace(is_online=member.is_online or member.is_local, is_local=False)  # a new one may have answered
        for member in (found.status.members if found.status else ())
    ]
    known = {node.name for node in found.config.nodes} | {node.name for node in found.config.dropped}
    new = new_members(members, known, file.written.commented_out)
    for name, key in new.commented_out.items():
        prompts.say(f"{name} is left out: its line {key} in {file.place} begins with #.")
    if not new.members:
        return []
    prompts.say(f"Not in {file.place} yet: {', '.join(member.name for member in new.members)}.")
    name, link = next(iter(found.links.items()))
    pve = Proxmox(found.links, clock)
    root = link.root if pve.has_root(name) else None
    inventory = Inventory(prompts, file.config, shells, FirstNode(name, "", tuple(members), pve, root))
    nodes = [node._replace(host=hosts.get(node.name, node.host)) for node in inventory.examined(new.members)]
    if not nodes:
        raise NotWanted(f"{file.place} stays as it is")
    return inventory.blocks(nodes, OtherNodes(found.config, file.written.values, file.written.commented_out))


def _show_and_write(file: ExistingFile, blocks: Sequence[Block], given: str, prompts: Prompts, clock: Clock) -> None:
    """Raises NotWanted unless the lines are in the file afterwards."""
    report = prompts.questions.report
    lines = [f"# Added by homelab init on {day_of(clock.now())}"]
    lines += [line for block in blocks for line in ("", *env_lines(block))][1:]
    path = file.path_for_nodes
    if path is None or not prompts.can_go_on:
        for line in lines:
            report.say(line)
        if path is None:
            raise NotWanted("Your nodes are set in the environment: add these settings there, too.")
        words = ["init", *([shlex.quote(given)] if given else []), "--yes"]
        raise NotWanted(f"{file.place} is as it was. To have these lines added at its end: {command(*words)}")
    prompts.show(f"At the end of {file.place} there will be:", lines)
    prompts.confirm("Add these lines?")
    try:
        backup = writer.append(path, lines, backup_suffix(clock))
    except OSError as error:
        cure = "add the lines above by hand, or correct the file's permissions and run init again"
        raise HomelabError(f"{file.place} cannot be written", error.strerror or str(error), cure) from error
    report.say(f"{file.place} has these lines now, and is kept as it was in {backup.name}.")

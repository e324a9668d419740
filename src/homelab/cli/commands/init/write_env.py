"""The `.env` that `init` writes after the user has confirmed its content, if necessary with a new API token."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from homelab.cli.command_table import CREATE_CLUSTER
from homelab.cli.commands.init import api_token
from homelab.cli.commands.init.connection import FirstNode
from homelab.cli.commands.init.defaults import Block, Setting, env_text, token_block
from homelab.cli.commands.init.prompts import Prompts
from homelab.clients.proxmox.api_token import USER, free_name
from homelab.config import writer
from homelab.errors import HomelabError
from homelab.model.settings import ApiToken, Config, Secret
from homelab.runtime import private_files
from homelab.runtime.invocation import command

# --- settings from the environment ------------------------------------------------------------------------------------


CONNECTION_KEYS = (
    *("SSH_USER", "SSH_PORT", "SSH_KEY_PATH", "SSH_KNOWN_HOSTS", "PROXMOX_PORT", "PROXMOX_CA_BUNDLE"),
    *("CLOUD_USER", "VM_SSH_PORT"),
)
"""Settings needed to reach nodes, VMs and k3s servers; they are copied into the file for later runs."""
PATH_KEYS = ("SSH_KEY_PATH", "SSH_KNOWN_HOSTS", "PROXMOX_CA_BUNDLE")
SERVERS = "K3S_EXISTING_NODE_IP"
SHARED_KEY = "KUBECONFIG"
"""It is normally set in the environment, for kubectl."""


def connection_block(environment: Mapping[str, str]) -> Block:
    """The lines for CONNECTION_KEYS that the environment sets, with absolute paths."""

    def value_of(key: str) -> str:
        value = environment[key]
        return str(Path(value).absolute()) if key in PATH_KEYS and not value.startswith("~") else value

    found = [Setting(key, value_of(key)) for key in CONNECTION_KEYS if key in environment]
    return [found[0]._replace(reason="how the machines are reached, from the environment"), *found[1:]] if found else []


def servers_block(servers: str) -> Block:
    """The line for the servers of the k3s cluster, commented out if there is none yet."""
    reason = "a server of the k3s cluster" if servers else f"servers of the k3s cluster: {CREATE_CLUSTER} fills this in"
    return [Setting(SERVERS, servers, reason)]


def only_in_environment(environment: Mapping[str, str]) -> list[str]:
    """The keys that are not copied into the file, so that later runs need them in the environment."""
    return sorted(environment.keys() - {*CONNECTION_KEYS, SHARED_KEY, SERVERS})


# --- showing and writing ----------------------------------------------------------------------------------------------


REDACTED = Secret("***")


@dataclass(frozen=True, slots=True)
class FirstFile:
    """The content of the file except for the API token. `only_in_environment` are keys that are not in it.

    `secrets` are written and not shown. With a `backup_suffix` it replaces a file, of which a copy is kept.
    """

    prompts: Prompts
    path: Path
    day: str
    blocks: Sequence[Block]
    only_in_environment: Sequence[str]
    written_by: str = "init"
    secrets: Block = ()
    backup_suffix: str = ""

    def confirm_and_write(self, first: FirstNode, general: Config) -> None:
        """Write the file, with a new token if root can make one and the user has none. Raises HomelabError."""
        if first.root and not general.api.token:
            name = free_name(first.root)
            reason = f"the API token, made for this file; {api_token.how_to_remove(name)}"
            self._confirm(ApiToken(USER, name, REDACTED), reason)
            api_token.make_and_write(
                first.root, name, partial(self._write, reason=reason), self.prompts.questions.report
            )
        else:
            reason = "the API token that you made"
            self._confirm(first.token._replace(secret=REDACTED) if first.token else None, reason)
            self._write(first.token, reason)

    def _confirm(self, token: ApiToken | None, reason: str) -> None:
        """Show the file. Raises NotWanted unless the user agrees to it."""
        say = self.prompts.say
        hidden = [one._replace(value=REDACTED.reveal()) for one in self.secrets]
        self.prompts.show(f"{self.path} will be:", self._text(token, reason, hidden).splitlines())
        if self.only_in_environment:
            say(f"Not in the file, since it is set in your environment: {', '.join(self.only_in_environment)}.")
            say("Later commands need it there, too.\n")
        if self.backup_suffix:
            say("It replaces the file that is there, of which a copy is kept beside it.")
        self.prompts.confirm("Write it?")

    def _text(self, token: ApiToken | None, reason: str, secrets: Block) -> str:
        return env_text([token_block(token, reason) if token else [], secrets, *self.blocks], self.day, self.written_by)

    def _write(self, token: ApiToken | None, reason: str) -> None:
        text = self._text(token, reason, self.secrets)
        try:
            if self.backup_suffix:
                writer.rewrite(self.path, text, self.backup_suffix)
            else:
                private_files.write_new(self.path, text)
        except OSError as error:
            cure = f"have another one written: {command('--env FILE', self.written_by)}"
            raise HomelabError(f"{self.path} cannot be written", error.strerror or str(error), cure) from error

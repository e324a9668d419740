"""The `.env` that `init` writes after the user has confirmed its content, if necessary with a new API token."""

from __future__ import annotations

import shlex
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

from homelab import private_files
from homelab.cli import CREATE_CLUSTER
from homelab.clock import Interruption
from homelab.commands.init.prompts import NotWanted, Prompts, yes_or_no
from homelab.commands.init.proposal import Block, Setting, env_text, token_block
from homelab.config import saving
from homelab.errors import HomelabError, Refused
from homelab.program import command
from homelab.proxmox import new_token
from homelab.proxmox.over_ssh import output
from homelab.remote.files import Root
from homelab.settings import ApiToken, Secret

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

    def confirm_and_write(self, token: ApiToken | None) -> None:
        """Write the file with the user's own token, or without one. Raises HomelabError if it is not written."""
        reason = "the API token that you made"
        self._confirm(token._replace(secret=REDACTED) if token else None, reason)
        self._write(token, reason)

    def confirm_and_write_with_new_token(self, root: Root) -> None:
        """Create a token as root and write the file. Removes the token if the file is not written.

        Raises HomelabError if one of them fails.
        """
        name = new_token.free_name(root)
        removal = shlex.join(new_token.removal(name))
        reason = f"the API token, made for this file; to remove it, on a node: {removal}"
        self._confirm(ApiToken(new_token.USER, name, REDACTED), reason)
        report, interruption = self.prompts.questions.report, Interruption()

        def create_token_and_write() -> None:
            try:
                token = new_token.add(root, name)
                report.hide(token.secret)
                interruption.check()
                self._write(token, reason)
            except Refused:  # by Proxmox, so there is no token
                raise
            except Exception:
                self._remove_token(root, name)
                raise

        try:
            interruption.run_to_its_end(create_token_and_write, report.on_interrupt)
        except KeyboardInterrupt:
            report.warn(f"the API token may be left; to remove it, on a node: {removal}")
            raise

    def _confirm(self, token: ApiToken | None, reason: str) -> None:
        """Show the file. Raises NotWanted unless the user agrees to it."""
        say = self.prompts.say
        say(f"\n{self.path} will be:\n")
        for line in self._text(
            token, reason, [one._replace(value=REDACTED.reveal()) for one in self.secrets]
        ).splitlines():
            say(f"  {line}".rstrip())
        say()
        if self.only_in_environment:
            say(f"Not in the file, since it is set in your environment: {', '.join(self.only_in_environment)}.")
            say("Later commands need it there, too.\n")
        if self.backup_suffix:
            say("It replaces the file that is there, of which a copy is kept beside it.")
        if not self.prompts.ask("Write it?", "yes", yes_or_no):
            raise NotWanted("nothing was written")

    def _text(self, token: ApiToken | None, reason: str, secrets: Block) -> str:
        return env_text([token_block(token, reason) if token else [], secrets, *self.blocks], self.day, self.written_by)

    def _write(self, token: ApiToken | None, reason: str) -> None:
        text = self._text(token, reason, self.secrets)
        try:
            if self.backup_suffix:
                saving.rewrite(self.path, text, self.backup_suffix)
            else:
                private_files.write_new(self.path, text)
        except OSError as error:
            cure = f"have another one written: {command('--env FILE', self.written_by)}"
            raise HomelabError(f"{self.path} cannot be written", error.strerror or str(error), cure) from error

    def _remove_token(self, root: Root, name: str) -> None:
        """Remove the token. If its creation was interrupted, it may not exist, which is no error."""
        removal = new_token.removal(name)
        try:
            output(root, removal)
        except HomelabError as error:
            if not (isinstance(error, Refused) and "no such token" in error.why):
                report = self.prompts.questions.report
                report.warn(f"the API token may be left ({error}); to remove it, on a node: {shlex.join(removal)}")

"""Creates the API token for a new `.env`, and recreates it if Proxmox no longer has it, as after `destroy`."""

from __future__ import annotations

import shlex
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from homelab.cli.commands.destroy.api_token import is_made_by_init
from homelab.cli.commands.init.prompts import NotWanted, Prompts
from homelab.clients.proxmox import api_token
from homelab.clients.proxmox.discovery import FoundNodes
from homelab.clients.proxmox.ssh_transport import output
from homelab.clients.ssh.files import Root
from homelab.config import writer
from homelab.errors import HomelabError, Refused, Unreachable
from homelab.model.settings import ApiToken, Config
from homelab.report import Report
from homelab.runtime.clock import Interruption
from homelab.runtime.invocation import command

KEY = "API_TOKEN"


def make_and_write(root: Root, name: str, write: Callable[[ApiToken], None], report: Report) -> None:
    """Create a token as root and pass it to `write`.

    If that fails or is interrupted, remove the token again. Raise HomelabError on failure.
    """
    interruption = Interruption()

    def create_and_write() -> None:
        try:
            token = api_token.add(root, name)
            report.hide(token.secret)
            interruption.check()
            write(token)
        except Refused:  # Proxmox refused, so there is no token to remove
            raise
        except Exception:
            _remove(root, name, report)
            raise

    try:
        interruption.run_to_its_end(create_and_write, report.on_interrupt)
    except KeyboardInterrupt:
        report.warn(f"the API token may be left; {how_to_remove(name)}")
        raise


def how_to_remove(name: str) -> str:
    return f"to remove it, on a node: {shlex.join(api_token.removal(name))}"


def _remove(root: Root, name: str, report: Report) -> None:
    """Remove the token, and warn on failure. It may not exist if its creation was interrupted."""
    try:
        output(root, api_token.removal(name))
    except HomelabError as error:
        if not (isinstance(error, Refused) and "no such token" in error.why):
            report.warn(f"the API token may be left ({error}); {how_to_remove(name)}")


class LostToken(NamedTuple):
    """A token that is in `env_file` but no longer in Proxmox, and a root connection for recreating it."""

    token: ApiToken
    env_file: Path
    root: Root


def find_lost(config: Config, search_by_ssh: Callable[[], FoundNodes]) -> LostToken | None:
    """Return the token that `init` created for this file, if a check as root shows that it no longer exists."""
    token = config.api.token
    env_file = config.file
    if not (token and env_file) or writer.is_in_environment(KEY) or not is_made_by_init(config):
        return None
    with suppress(Unreachable):  # a token that works needs no SSH
        link = next(iter(search_by_ssh().links.values()), None)
        if link and token.token_id not in api_token.names(link.root):
            return LostToken(token, env_file, link.root)
    return None


def make_again(lost: LostToken, prompts: Prompts, backup_suffix: str) -> None:
    """Recreate the token under the same name and write it to `.env`, if the user agrees. Raise HomelabError."""
    report = prompts.questions.report
    env_file = lost.env_file
    name = f"{lost.token.user}!{lost.token.token_id}"
    prompts.say(f"Proxmox no longer has the API token {name}, which init had made for {env_file}.")
    if not prompts.can_go_on:
        raise NotWanted(f"{env_file} is as it was. To have a new token made and written there: {command('init --yes')}")
    prompts.confirm("Make a new one, and write it there?")

    def write(token: ApiToken) -> None:
        try:
            backup = writer.set_key(env_file, KEY, f"{name}={token.secret.reveal()}", backup_suffix)
        except (OSError, UnicodeDecodeError) as error:
            cure = f"see to it that you may write there (ls -l {shlex.quote(str(env_file))}), and run init again"
            raise HomelabError(f"{env_file} cannot be written", str(error), cure) from error
        report.say(f"{env_file} has a new API token now, and is kept as it was in {backup.name}.")

    make_and_write(lost.root, lost.token.token_id, write, report)

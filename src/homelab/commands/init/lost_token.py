"""Makes the API token of an `.env` again that `init` had made and Proxmox no longer has, as after `destroy`."""

from __future__ import annotations

import shlex
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from homelab.clock import Interruption
from homelab.commands.destroy.this_machine import is_made_by_init
from homelab.commands.init.prompts import NotWanted, Prompts, yes_or_no
from homelab.config import saving
from homelab.errors import HomelabError, Unreachable
from homelab.program import command
from homelab.proxmox import new_token
from homelab.proxmox.nodes import FoundNodes
from homelab.proxmox.over_ssh import output
from homelab.remote.files import Root
from homelab.settings import ApiToken, Config

KEY = "API_TOKEN"


class LostToken(NamedTuple):
    """The token as `env_file` has it, and root on a node."""

    token: ApiToken
    env_file: Path
    root: Root


def find(config: Config, search_by_ssh: Callable[[], FoundNodes]) -> LostToken | None:
    """The token that `init` has made for this file, if root on a node sees none of its name."""
    token, env_file = config.api.token, config.file
    if not (token and env_file) or saving.is_in_environment(KEY) or not is_made_by_init(token, env_file):
        return None
    with suppress(Unreachable):  # a token that works needs no SSH
        link = next(iter(search_by_ssh().links.values()), None)
        if link and token.token_id not in new_token.names(link.root):
            return LostToken(token, env_file, link.root)
    return None


def make_again(lost: LostToken, prompts: Prompts, backup_suffix: str) -> None:
    """Make a token of the same name and write it into the file, if the user agrees. Raises HomelabError."""
    report, env_file = prompts.questions.report, lost.env_file
    name = f"{lost.token.user}!{lost.token.token_id}"
    prompts.say(f"Proxmox no longer has the API token {name}, which init had made for {env_file}.")
    if not (prompts.takes_defaults or prompts.questions.can_be_asked):
        raise NotWanted(f"{env_file} is as it was. To have a new token made and written there: {command('init --yes')}")
    if not prompts.ask("Make a new one, and write it there?", "yes", yes_or_no):
        raise NotWanted("nothing was written")

    def make_and_write() -> None:
        token = new_token.add(lost.root, lost.token.token_id)
        report.hide(token.secret)
        try:
            backup = saving.set_key(env_file, KEY, f"{name}={token.secret.reveal()}", backup_suffix)
        except (OSError, UnicodeDecodeError) as error:
            output(lost.root, new_token.removal(token.token_id))
            cure = f"see to it that you may write there (ls -l {shlex.quote(str(env_file))}), and run init again"
            raise HomelabError(f"{env_file} cannot be written", str(error), cure) from error
        report.say(f"{env_file} has a new API token now, and is kept as it was in {backup.name}.")

    Interruption().run_to_its_end(make_and_write, report.on_interrupt)

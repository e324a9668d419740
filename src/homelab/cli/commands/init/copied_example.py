"""Recognizes a copy of `.env.example` that was never completed, to which `init` must not add hosts."""

import shlex
from collections.abc import Sequence

from homelab.cli.commands.init import api_token
from homelab.cli.commands.init.add_nodes import CurrentEnvFile
from homelab.config import env_file
from homelab.config.keys import SERVERS_KEY
from homelab.context import lifecycle
from homelab.errors import Failed, join_hints, run_hint
from homelab.model.settings import Via
from homelab.runtime.invocation import command
from homelab.state import destroyed


def refuse_unfinished_copy(file: CurrentEnvFile, arguments: Sequence[str], backup_suffix: str) -> None:
    """Raise Failed if the file's token was left blank, and it has never had a cluster.

    Its other values may still be the example's. `arguments` are those with which to run `init` again.
    """
    if file.path is None or file.via is not Via.SSH or SERVERS_KEY in file.written.values:
        return
    # The file is used over SSH because it has no token, so a line with that key must be blank.
    has_blank_token = any(line.key == api_token.KEY for line in env_file.read(file.path).lines)
    if not has_blank_token or destroyed.has_marker(lifecycle.locate_state_dir(file.config)):
        return

    move = shlex.join(["mv", str(file.path), f"{file.path}.{backup_suffix}"])
    cure = join_hints(
        run_hint(
            "To let init write a complete file, rename this one and run init again:", move, command("init", *arguments)
        ),
        f"To keep the file, fill in {api_token.KEY}, or delete that line if you only use --via ssh.",
    )
    why = f"{api_token.KEY} is empty, and init only adds hosts to an existing file"
    raise Failed(f"{file.place} looks like an unfinished copy of .env.example", why, cure)

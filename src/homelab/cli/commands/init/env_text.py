"""The settings that `init` writes, and their text in `.env`."""

from collections.abc import Iterable, Mapping, Sequence
from itertools import groupby
from typing import NamedTuple

from homelab.config.env_file import node_number_of
from homelab.config.writer import quote_value
from homelab.model.settings import ApiToken
from homelab.runtime.invocation import program_command


class EnvSetting(NamedTuple):
    """A line of `.env`."""

    key: str
    value: str
    """If empty, the line is commented out."""
    reason: str = ""
    """An optional comment above the line."""


EnvBlock = Sequence[EnvSetting]
"""Settings that are written together, without blank lines between them."""


def token_block(token: ApiToken, reason: str) -> EnvBlock:
    return [EnvSetting("API_TOKEN", f"{token.user}!{token.token_id}={token.secret.reveal()}", reason)]


def render_env(blocks: Iterable[EnvBlock], day: str, written_by: str = "init") -> str:
    """Return the text of the whole file. `day` is the date in its header."""
    lines = [
        f"# Written by homelab {written_by} on {day}.",
        f"# To list all settings, run: {program_command()} init --example",
    ]
    for block in filter(None, blocks):
        lines += ["", *render_block(block)]
    return "\n".join([*lines, ""])


def render_block(block: EnvBlock) -> list[str]:
    """Return the lines of a block, with each setting below its comment."""
    lines = []
    for setting in block:
        if setting.reason:
            lines.append(f"# {setting.reason}")
        lines.append(f"{setting.key}={quote_value(setting.value)}" if setting.value else f"# {setting.key}=")
    return lines


def group_into_blocks(values: Mapping[str, str]) -> Sequence[EnvBlock]:
    """Group the values into blocks: the general keys first, then the keys of each node."""

    def node_of(setting: EnvSetting) -> int:
        return int(node_number_of(setting.key) or 0)

    settings = sorted((EnvSetting(key, text) for key, text in values.items() if text), key=node_of)
    return [list(block) for _, block in groupby(settings, node_of)]

"""The option --place OLD=NEW of `restore` and `delete-vm`."""

import argparse
from collections.abc import Sequence

from homelab.errors import CannotBegin

PLACE_OPTION = "--place"


def add_place_option(parser: argparse.ArgumentParser, text: str) -> None:
    parser.add_argument(PLACE_OPTION, action="append", default=[], type=_parse_mapping, metavar="OLD=NEW", help=text)


def _parse_mapping(text: str) -> tuple[str, str]:
    old, _, new = text.partition("=")
    if not (old and new):
        raise argparse.ArgumentTypeError("expected an old and a new name, such as local-lvm=local-zfs")
    return old, new


def collect_places(pairs: Sequence[tuple[str, str]]) -> dict[str, str]:
    """Return the new name for each old one. Raise CannotBegin if an old name has two."""
    places = dict(pairs)
    for old, new in pairs:
        if places[old] != new:
            why = f"{PLACE_OPTION} {old}={places[old]} contradicts it"
            raise CannotBegin(f"cannot use {PLACE_OPTION} {old}={new}", why, "Remove one of them.")
    return places

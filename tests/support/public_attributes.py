"""Finds the attributes of the settings, facts, guards and plans that the public Python API returns.

To add new ones to data/public-attributes.txt, run this file. It never removes a name.
"""

import inspect
from collections.abc import Iterator
from enum import EnumType
from pathlib import Path
from typing import get_args, get_type_hints

from homelab.context.vm_inventory import VmInventory
from homelab.model import Facts, Outcome, Plan
from homelab.settings import Config

RECORD = Path(__file__).parents[1] / "data" / "public-attributes.txt"
RETURNED = (Config, Facts, Plan, Outcome, VmInventory)


def find_classes() -> dict[str, type]:
    """Return, by name, each class of homelab that the fields and properties of a returned value lead to."""
    classes, waiting = {}, list(RETURNED)
    while waiting:
        hint = waiting.pop()
        waiting += get_args(hint)
        if isinstance(hint, type) and hint.__module__.startswith("homelab.") and hint not in classes.values():
            assert hint.__name__ not in classes, f"two public classes are called {hint.__name__}"
            classes[hint.__name__] = hint
            waiting += _list_hints(hint)
    return classes


def _list_hints(owner: type) -> Iterator[object]:
    yield from get_type_hints(owner).values()
    for member in vars(owner).values():
        if isinstance(member, property):
            yield get_type_hints(member.fget).get("return")


def list_attributes(owner: type) -> list[str]:
    """Return the public names of a class. Its fields come first, in their order."""
    fields = owner.__members__ if isinstance(owner, EnumType) else inspect.get_annotations(owner)
    return [name for name in dict.fromkeys((*fields, *vars(owner))) if not name.startswith("_")]


def read_record() -> dict[str, list[str]]:
    lines = (line.partition(": ") for line in RECORD.read_text().splitlines())
    return {owner: names.split() for owner, _, names in lines}


def extend_record() -> None:
    record = read_record()
    for name, owner in find_classes().items():
        record[name] = list(dict.fromkeys((*record.get(name, ()), *list_attributes(owner))))
    RECORD.write_text("".join(f"{owner}: {' '.join(names)}\n" for owner, names in sorted(record.items())))


if __name__ == "__main__":
    extend_record()

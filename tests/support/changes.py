"""Copies a named tuple or a dataclass with some fields replaced."""

import dataclasses


def replace(one, **changes):
    return one._replace(**changes) if isinstance(one, tuple) else dataclasses.replace(one, **changes)

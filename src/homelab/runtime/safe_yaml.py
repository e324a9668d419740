"""Parses YAML that people or other programs have written, within limits. Pure."""

import re
from typing import Any

import yaml

MAX_CHARS = 8_000_000
MAX_VALUES = 100_000
"""A kubeconfig takes about 3,000 characters and 30 values for each cluster. An alias counts as what it stands for."""
MAX_DEPTH = 100
LONG_NUMBER = re.compile(r"[-+]?(0[xb][\da-fA-F_]{1000}|[\d_:]{1000})")
"""Python takes quadratic time to read a number such as 1:1:1, and refuses to print a long one."""


class BeyondLimits(Exception):
    """The text may be valid YAML, so what it says is unknown. The message is a clause that begins with "it"."""


class _Constructor(yaml.SafeLoader):
    """Reads dates and times as text, as kubectl and Helm do. PyYAML rewrites dates, and takes 12:34 for 754."""

    def construct_number(self, node: yaml.ScalarNode) -> Any:
        return node.value if ":" in node.value else yaml.SafeLoader.yaml_constructors[node.tag](self, node)


_Constructor.add_constructor("tag:yaml.org,2002:int", _Constructor.construct_number)
_Constructor.add_constructor("tag:yaml.org,2002:float", _Constructor.construct_number)
_Constructor.add_constructor("tag:yaml.org,2002:timestamp", lambda _loader, node: str(node.value))


def read(text: str) -> Any:
    """Parse one document. Raises ValueError if it is invalid, and BeyondLimits if it is too large to tell."""
    _check_limits(chars=len(text))
    try:
        try:
            root = _compose(text, getattr(yaml, "CSafeLoader", yaml.SafeLoader))
        except yaml.scanner.ScannerError:  # cloud-init uses the slower parser, which also accepts `[echo, done:]`
            root = _compose(text, yaml.SafeLoader)
        return root and _Constructor("").construct_document(root)
    except (yaml.YAMLError, LookupError, OverflowError) as error:  # `!!bool maybe` raises KeyError
        raise ValueError("it is not YAML") from error


def _compose(text: str, loader: Any) -> Any:
    """Return the root of the document, or None if it is empty."""
    # libyaml crashes the process when its stack is full, so this pass builds nothing.
    values = 0
    depth = 0
    for event in yaml.parse(text, loader):
        if isinstance(event, yaml.NodeEvent):
            values += 1
        if isinstance(event, yaml.CollectionStartEvent):
            depth += 1
        elif isinstance(event, yaml.CollectionEndEvent):
            depth -= 1
        _check_limits(values=values, depth=depth)

    root = yaml.compose(text, loader)
    _check_with_aliases(root)
    return root


def _check_with_aliases(root: yaml.Node | None) -> None:
    """Visit each value as often as a reader would. An anchor that contains itself ends at the limit of the depth."""
    values = 1
    chars = 0
    waiting = [(root, 1)]
    while waiting:
        node, depth = waiting.pop()
        if isinstance(node, yaml.CollectionNode):
            is_mapping = isinstance(node, yaml.MappingNode)
            children = [part for pair in node.value for part in pair] if is_mapping else node.value
            waiting += [(child, depth + 1) for child in children]
            values += len(children)
            _check_limits(values=values, depth=depth)
        elif node:
            chars += len(node.value)
            _check_limits(chars=chars)
            if LONG_NUMBER.match(node.value):
                raise BeyondLimits("it has a number of 1,000 digits or more")


def _check_limits(*, chars: int = 0, values: int = 0, depth: int = 0) -> None:
    if chars > MAX_CHARS:
        raise BeyondLimits(f"it has more than {MAX_CHARS:,} characters")
    if values > MAX_VALUES:
        raise BeyondLimits(f"it has more than {MAX_VALUES:,} values")
    if depth > MAX_DEPTH:
        raise BeyondLimits(f"it is nested more than {MAX_DEPTH} levels deep")

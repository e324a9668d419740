"""PyYAML's safe loader with a cache, because every guest parses the same few files many times."""

from __future__ import annotations

from collections.abc import Iterator
from copy import deepcopy
from functools import lru_cache
from typing import Any

import yaml


def safe_load(text: str | bytes) -> Any:
    """Return a copy of the only document. Raises YAMLError."""
    return deepcopy(_load(text))


def safe_load_all(text: str | bytes) -> Iterator[Any]:
    """Yield a copy of each document. Raises YAMLError at the first invalid one."""
    documents, error = _load_all(text)
    yield from deepcopy(documents)
    if error:
        raise error.with_traceback(None)


@lru_cache(maxsize=256)
def _load(text: str | bytes) -> Any:
    return yaml.safe_load(text)


@lru_cache(maxsize=256)
def _load_all(text: str | bytes) -> tuple[list[Any], yaml.YAMLError | None]:
    """Return the valid documents and the error after them, since many of the files that are tried are not YAML."""
    documents: list[Any] = []
    try:
        documents.extend(yaml.safe_load_all(text))
    except yaml.YAMLError as error:
        return documents, error
    return documents, None

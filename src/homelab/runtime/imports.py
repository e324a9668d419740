"""Defers imports until a module is used. A run with nothing to do spends most of its time on imports.

This stands in for `lazy import` (PEP 810). `importlib.util.LazyLoader` does not fit, because it is not thread-safe in
Python 3.11, and because mypy and import-linter only follow import statements.
"""

import builtins
import sys
import threading
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from types import SimpleNamespace
from typing import Any

_HOOK_LOCK = threading.Lock()


class _LazyModule:
    """Forwards attribute lookups to a module, which Python imports as usual on the first one."""

    def __init__(self, name: str) -> None:
        self.__name = name

    def __getattr__(self, attribute: str) -> Any:
        # The package comes first. If it imports the module itself, two threads could otherwise deadlock.
        __import__(self.__name.rpartition(".")[0] or self.__name)
        __import__(self.__name)
        return getattr(sys.modules[self.__name], attribute)


@contextmanager
def lazy_imports() -> Iterator[None]:
    """Defer each `import module` and `from package import module` in the block until the module is first used.

    The block may import only modules, and not the names in them. Imports in other files are not affected.
    """
    importer = sys._getframe(2).f_globals  # frame 1 belongs to contextlib

    def defer(name: str, globals: Any = None, locals: Any = None, fromlist: Sequence[str] = (), level: int = 0) -> Any:
        if globals is not importer:
            return import_now(name, globals, locals, fromlist, level)
        if fromlist:
            return SimpleNamespace(**{module: _LazyModule(f"{name}.{module}") for module in fromlist})
        return _LazyModule(name)

    with _HOOK_LOCK:
        import_now = builtins.__import__
        builtins.__import__ = defer  # type: ignore[assignment]
        try:
            yield
        finally:
            builtins.__import__ = import_now

"""One module or package for each command. In a package, the entry point is in command.py."""

from importlib import import_module
from types import ModuleType


def module(name: str) -> ModuleType:
    """Import the module with the `run` or `main` function of one of parser.COMMANDS."""
    found = import_module(f"{__name__}.{name.replace('-', '_')}")
    is_package = hasattr(found, "__path__")
    return import_module(f"{found.__name__}.command") if is_package else found

"""On Python 3.15 and later, lets a short command load only the modules that it uses."""

import sys

PREFIX = "homelab."


def enable() -> None:
    """Make homelab's own imports lazy. Those of the libraries stay as they are, or SSH logins would fail."""
    if sys.version_info >= (3, 15):
        sys.set_lazy_imports_filter(lambda importer, *_: (importer or "").startswith(PREFIX))
        sys.set_lazy_imports("all")


def load_rest() -> None:
    """Load whatever is still deferred, so that an update of the package cannot mix two versions from now on.

    A command calls this before it changes anything, waits or asks. Any later call returns at once.
    """
    if sys.version_info >= (3, 15) and sys.get_lazy_imports() == "all":
        sys.set_lazy_imports("normal")
        modules = [module for name, module in sys.modules.copy().items() if name.startswith(PREFIX)]
        for module in modules:
            for name in dir(module):
                getattr(module, name)  # the first use of a name completes its import

"""The clock, threads, private files, and the start and end of the process."""


def __getattr__(name: str) -> object:
    """Provide the public name SystemClock lazily, so that nothing is loaded before the Ctrl-C handler is installed."""
    if name != "SystemClock":
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    from homelab.runtime.clock import SystemClock

    return SystemClock

"""One lock for each name, for work that must be serialized per host or per volume."""

import threading


class KeyedLocks:
    """Creates each lock on first use. Thread-safe."""

    def __init__(self) -> None:
        self._locks: dict[str, threading.Lock] = {}
        self._mutex = threading.Lock()

    def __getitem__(self, key: str) -> threading.Lock:
        with self._mutex:
            return self._locks.setdefault(key, threading.Lock())

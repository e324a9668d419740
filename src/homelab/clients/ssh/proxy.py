"""Runs the ProxyCommand of ssh_config, through which an SSH connection goes."""

from __future__ import annotations

import socket
import subprocess
import threading
from collections import deque

LINES_KEPT = 3
"""`ssh -W` gives the reason one or two lines before its last one."""
ENDS_WITHIN_S = 1.0


class ProxyCommand:
    """A running ProxyCommand. `socket` is connected to it, and closed when it exits."""

    def __init__(self, command: str) -> None:
        self.socket, theirs = socket.socketpair()
        with theirs:
            end = theirs.fileno()
            self._process = subprocess.Popen(
                ["/bin/sh", "-c", f"exec {command}"],
                stdin=end,
                stdout=end,
                stderr=subprocess.PIPE,
                text=True,
                errors="replace",
                start_new_session=True,
            )
        self._lines: deque[str] = deque(maxlen=LINES_KEPT)
        self._reader = threading.Thread(target=self._read, daemon=True)
        self._reader.start()

    def complaint(self) -> str:
        """The last lines that it printed to stderr, once it has ended; empty if it printed none."""
        self._reader.join(ENDS_WITHIN_S)
        return "; ".join(filter(None, map(str.strip, tuple(self._lines))))

    def _read(self) -> None:
        with self._process as process:
            self._lines.extend(process.stderr or ())

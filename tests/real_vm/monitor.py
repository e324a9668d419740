"""A client for QMP, the protocol that controls a running QEMU."""

from __future__ import annotations

import json
import socket
from contextlib import suppress
from typing import Any

_TIMEOUT_S = 60.0


class Monitor:
    def __init__(self, connection: socket.socket) -> None:
        connection.settimeout(_TIMEOUT_S)
        self._connection = connection
        self._lines = connection.makefile("rb")
        self.shutdown_reason = ""
        """Why QEMU exits, such as guest-reset."""

    def ask(self, command: str, **arguments: object) -> Any:
        """Return the result of a command, or None if QEMU has exited, which its guest can cause at any moment."""
        with suppress(ConnectionError):
            self._connection.sendall(json.dumps({"execute": command, "arguments": arguments}).encode())
        with suppress(ConnectionError):
            for message in map(json.loads, self._lines):
                assert "error" not in message, f"{command}: {message}"
                if message.get("event") == "SHUTDOWN":
                    self.shutdown_reason = message["data"]["reason"]
                elif "return" in message:
                    return message["return"]
        return None

    def type(self, line: str) -> None:
        """Run a command of the human monitor, which describes devices as the command line does."""
        output = self.ask("human-monitor-command", **{"command-line": line}) or ""
        assert output.strip() in ("", "OK"), f"{line}: {output}"

    def close(self) -> None:
        self._lines.close()
        self._connection.close()

"""The lab's side of image/control: the VM's files and a root shell."""

from __future__ import annotations

import ast
import socket
from typing import Any

from pvelab.shell.command_line import PATH, Result
from real.files import GuestFiles

_PORT = 7000
_CONNECT_TIMEOUT_S = 10.0
_FILE_TIMEOUT_S = 40.0
_COMMAND_TIMEOUT_S = 500.0


class Control(GuestFiles):
    def __init__(self, address: str) -> None:
        self._address = address

    def call(self, operation: str, *arguments: Any, **named: Any) -> Any:
        with socket.create_connection((self._address, _PORT), _CONNECT_TIMEOUT_S) as vm, vm.makefile() as answers:
            vm.settimeout(_COMMAND_TIMEOUT_S if operation == "run" else _FILE_TIMEOUT_S)
            vm.sendall(f"{(operation, arguments, named)!r}\n".encode())
            line = answers.readline()
        if not line.endswith("\n"):
            raise ConnectionError(f"the VM did not finish {operation}")
        answer = ast.literal_eval(line)
        if "error" in answer:
            raise OSError(*answer["error"])
        return answer["result"]

    def run(self, line: str, stdin: bytes = b"") -> Result:
        """Run a command line as root. Raises OSError."""
        return Result(*self.call("run", line, stdin, {"PATH": PATH, "HOME": "/root", "LC_ALL": "C"}), ())

    def can_write(self) -> bool:
        """Return whether the VM responds and can write to its OS disk."""
        try:
            self.change("/var/tmp", mode=0o1777)
        except OSError:
            return False
        return True

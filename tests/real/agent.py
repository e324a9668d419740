"""Talks to the QEMU guest agent in a real guest, as Proxmox does."""

from __future__ import annotations

import base64
import itertools
import json
import socket
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from pvelab.guest.machine import GuestMachine
from pvelab.network.machines import AgentError, AgentSilent

_PATIENCE_S = 10.0
_MOST_BYTES = 16 << 20
_request_ids = itertools.count()


@dataclass(frozen=True)
class RealAgent:
    """Takes the place of pvelab.guest.agent.Agent."""

    guest: GuestMachine
    socket: Path

    @property
    def answers(self) -> bool:
        """Only a request shows whether the agent really responds."""
        return self.socket.exists() and not self.guest.is_paused

    def ask(self, command: str, params: Mapping[str, Any]) -> Any:
        """Raises AgentError, AgentSilent."""
        match command:
            case "shutdown":  # the lab cuts the power when the time for that has passed
                return None
            case "exec":
                path, *words = map(str, params["command"])
                stdin = base64.b64encode(str(params.get("input-data", "")).encode()).decode()
                return self._call(command, {"path": path, "arg": words, "input-data": stdin, "capture-output": True})
            case "exec-status":
                found = self._call(command, {"pid": int(params["pid"])})
                return {key: _text(value) if key.endswith("-data") else int(value) for key, value in found.items()}
            case "file-read":
                handle = self._call("file-open", {"path": params["file"]})
                found = self._call(command, {"handle": handle, "count": _MOST_BYTES})
                self._call("file-close", {"handle": handle})
                return {"bytes-read": found["count"], "content": _text(found["buf-b64"])}
        return self._call(command, {})

    def _call(self, command: str, arguments: Mapping[str, Any]) -> Any:
        try:
            with socket.socket(socket.AF_UNIX) as agent, agent.makefile("rb") as answers:
                agent.settimeout(_PATIENCE_S)
                agent.connect(str(self.socket))
                request = {"execute": f"guest-{command}", "arguments": arguments, "id": next(_request_ids)}
                agent.sendall(json.dumps(request).encode())
                answer = json.loads(answers.readline())
                while answer.get("id") != request["id"]:  # a VM's port also delivers answers that came too late
                    answer = json.loads(answers.readline())
        except (OSError, ValueError) as silence:
            raise AgentSilent from silence
        if "error" in answer:
            raise AgentError(answer["error"]["desc"], answer["error"]["class"])
        return answer["return"]


def _text(data: str) -> str:
    """Decode each byte as one character, as Proxmox does."""
    return base64.b64decode(data).decode("latin-1")

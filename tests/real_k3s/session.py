"""The interactive mode of scripts/real-k3s: `serve HOSTS` keeps a lab running, and any other command is sent to it."""

from __future__ import annotations

import json
import os
import shlex
import signal
import socket
import socketserver
import sys
import threading
from dataclasses import asdict
from typing import TYPE_CHECKING, Any

from real_k3s.paths import CONTROL_SOCKET

if TYPE_CHECKING:
    from real_k3s.lab import K3sLab


def serve(hosts: int) -> None:
    """Answer commands until `down` or SIGTERM."""
    from real_k3s.lab import start_lab  # a client need not load the emulator

    is_down = threading.Event()
    signal.signal(signal.SIGTERM, lambda *_: is_down.set())

    class Handler(socketserver.StreamRequestHandler):
        def handle(self) -> None:
            command, *words = json.loads(self.rfile.readline())
            try:
                answer = {} if command == "down" else _answer(lab, command, words)
            except Exception as error:  # noqa: BLE001
                answer = {"err": f"scripts/real-k3s: {type(error).__name__}: {error}\n", "exit_code": 2}
            self.wfile.write(json.dumps(answer).encode())
            if command == "down":
                is_down.set()

    with start_lab(hosts) as lab:
        server = socketserver.ThreadingUnixStreamServer(str(CONTROL_SOCKET), Handler)
        server.daemon_threads = True
        threading.Thread(target=server.serve_forever, daemon=True).start()
        is_down.wait()
        CONTROL_SOCKET.unlink()


def _answer(lab: K3sLab, command: str, words: list[str]) -> dict[str, Any]:
    """Return either a command for the client to run, or the result to show."""
    from pvelab.catalogue import parse_choice

    match command, *words:
        case "homelab", *arguments:
            return asdict(lab.homelab(*arguments))
        case "kubectl", *arguments:
            return asdict(lab.kubectl(*arguments))
        case "exec", _, *_:
            return asdict(lab.as_user(words))
        case "guest", name, *line:
            return asdict(lab.in_guest(name, _as_line(line) or "exec bash -l"))
        case "qm", *arguments:
            return _answer(lab, "host", _address_qm(lab, arguments))
        case "host", host, *line:
            done = lab.on_host(host, _as_line(line))
            return {"out": done.out.decode(), "err": done.err.decode(), "exit_code": done.exit_code}
        case "power-off", *names if names:
            lab.power_off(*(lab.vm(name).vmid for name in names))
        case "fault", "clear":
            lab.clear_faults()
        case "fault", choice:
            name, options = parse_choice(choice)
            lab.fault(name, **options)
        case ("status",):
            return {"out": lab.describe()}
        case _:
            raise ValueError("wrong arguments; see scripts/real-k3s --help")
    return {}


def _address_qm(lab: K3sLab, arguments: list[str]) -> list[str]:
    """Return the host and the command for qm's arguments, with the VMID in place of the VM that follows the verb."""
    verb_length = 2 if arguments[:1] in (["cloudinit"], ["disk"], ["guest"]) else 1
    verb, rest = arguments[:verb_length], arguments[verb_length:]
    if not rest or rest[0].startswith("-"):
        return [lab.spec.nodes[0].name, "qm", *arguments]
    vm = lab.vm(rest[0])
    return [vm.node, "qm", *verb, str(vm.vmid), *rest[1:]]


def _as_line(words: list[str]) -> str:
    """A single word is a whole command line."""
    return words[0] if len(words) == 1 else shlex.join(words)


def send(words: list[str]) -> int:
    with socket.socket(socket.AF_UNIX) as control, control.makefile("rb") as answers:
        control.connect(str(CONTROL_SOCKET))
        control.sendall(json.dumps(words).encode() + b"\n")
        answer = json.loads(answers.read())
    if "argv" in answer:
        signal.signal(signal.SIGPIPE, signal.SIG_DFL)
        os.execvpe(answer["argv"][0], answer["argv"], answer["env"])
    sys.stdout.write(answer.get("out", ""))
    sys.stderr.write(answer.get("err", ""))
    return answer.get("exit_code", 0)


if __name__ == "__main__":
    sys.exit(serve(int(sys.argv[2])) if sys.argv[1] == "serve" else send(sys.argv[1:]))

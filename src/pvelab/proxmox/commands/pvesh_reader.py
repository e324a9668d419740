"""`perl` on a node, which runs only homelab's program that preloads pvesh and then forks for each request.

Each request is treated as a `pvesh` command line of its own, so faults and the request log apply to it as usual.
"""

from __future__ import annotations

import asyncio
import shlex
from collections.abc import AsyncIterator
from contextlib import suppress
from contextvars import ContextVar

from pvelab.network import sshd
from pvelab.network.machines import Input, Process, UsageError
from pvelab.shell.command_line import collect

PVESH_S = 2.0
PRELOADED_PVESH_S = 0.1
"""On Proxmox VE 9.2, a preloaded read took about 4 % of the time of `pvesh`."""
pvesh_start_s: ContextVar[float] = ContextVar("pvesh_start_s", default=PVESH_S)
"""How long `pvesh` takes to start in the current task."""


async def perl(process: Process) -> int:
    """perl -e PROGRAM"""
    if process.argv[1:2] != ["-e"] or sshd.PVESH_READER not in " ".join(process.argv[2:]):
        raise UsageError("the emulator has no Perl, except for the program that preloads pvesh")
    await process.machine.clock.take(PVESH_S)
    pvesh_start_s.set(PRELOADED_PVESH_S)
    process.print("ready")
    await process.flush()
    requests: set[asyncio.Task[None]] = set()
    try:
        async for line in _lines(process.stdin):
            request = asyncio.create_task(_respond(process, line))
            requests.add(request)
            request.add_done_callback(requests.discard)
    finally:
        for request in list(requests):
            request.cancel()
    return 0


async def _lines(stdin: Input) -> AsyncIterator[str]:
    rest = b""
    while chunk := await stdin.chunk():
        *lines, rest = (rest + chunk).split(b"\n")
        for line in lines:
            yield line.decode()


async def _respond(process: Process, request: str) -> None:
    number, *arguments = request.split(":")
    command_line = shlex.join(["pvesh", *(bytes.fromhex(word).decode() for word in arguments)])
    out = bytearray()
    err = bytearray()
    exit_code = await sshd.run_nested(process.user, command_line, sshd.Streams(Input(), collect(out), collect(err)))
    if exit_code is not None:
        process.print(f"{number}:{exit_code}:{out.hex()}:{err.hex()}")
        with suppress(BrokenPipeError):
            await process.flush()

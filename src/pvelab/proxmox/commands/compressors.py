"""zstd, gzip and lzop, which only test and unpack the archives of VMs, and wc, which measures them."""

from __future__ import annotations

from pvelab.network.machines import Process, UsageError, read_options
from pvelab.proxmox.rules import backups
from pvelab.proxmox.state import World

ENDINGS = {"zstd": ".zst", "gzip": ".gz", "lzop": ".lzo"}


async def decompress(program: str, process: Process) -> int:
    """PROGRAM [-q] (-t | -dc) [FILE]"""
    options, names = read_options(process, "cdqt")
    if options.keys() - {"-q"} not in ({"-t"}, {"-c", "-d"}) or len(names) > 1:
        raise UsageError("pvelab implements only -t and -dc, of one file")
    name = names[0] if names else "stdin"
    try:
        if names:
            content = process.machine.files.content(process.path(name), process.user)
        else:
            content = backups.from_stream(await process.read())
    except OSError as failed:
        raise UsageError(f"{name}: {failed.strerror}") from None

    if not isinstance(content, backups.Archive) or content.compression != ENDINGS[program]:
        raise UsageError(f"{name}: unsupported format")
    if content.is_damaged:
        raise UsageError(f"{name}: data corruption detected")
    if "-t" not in options:
        process.out += content.as_stream(compression="")
    return 0


async def wc(world: World, process: Process) -> int:
    """wc -c. An archive takes as long to come through the pipe as to be copied."""
    if list(process.argv[1:]) != ["-c"]:
        raise UsageError("pvelab implements only -c, of the standard input")
    size_bytes = backups.from_stream(await process.read()).size_bytes
    await world.clock.take(size_bytes / world.timings.import_bytes_per_s)
    process.print(str(size_bytes))
    return 0

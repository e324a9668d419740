"""Lets an emulated host read a real guest's data disk from a backup, with this machine's partx, blkid and mount.

The emulator still unpacks the backup. The first program that opens the scratch image gets a copy of the saved disk.
"""

from __future__ import annotations

import asyncio
import subprocess
from dataclasses import dataclass
from pathlib import Path

from pvelab.network.machines import Process, UsageError
from pvelab.proxmox.rules import raw_images
from pvelab.proxmox.rules.raw_images import FileImage
from pvelab.proxmox.state import Node, World
from real.container import OF_ROOT, call

READERS = ("partx", "blkid", "unshare")


@dataclass(eq=False)
class ScratchImage:
    """The real file behind a host's scratch image."""

    world: World
    node: Node
    file: Path
    _entry: object = None
    """The emulated file that `file` stands for."""

    async def run_reader(self, process: Process) -> int:
        """Run the program on this machine, with the real file in place of the emulated one."""
        argv = [await self._translate(word) for word in process.argv]
        if str(self.file) not in argv:
            raise UsageError("only a scratch image that is a file can be read")

        done = await asyncio.to_thread(subprocess.run, argv, stdin=subprocess.DEVNULL, capture_output=True, env=OF_ROOT)
        process.out += done.stdout
        process.err += done.stderr
        return done.returncode

    async def _translate(self, word: str) -> str:
        image = raw_images.find(self.world, self.node, word) if word.endswith(".raw") else None
        if not isinstance(image, FileImage):
            return word
        if image.entry is not self._entry:
            self.file.unlink(missing_ok=True)
            saved = self.world.guests.find_copy(image.contents)
            await asyncio.to_thread(call, "cp", "--sparse=always", saved, self.file)
            self._entry = image.entry
        return str(self.file)


def install_readers(world: World, folder: Path) -> None:
    for name, node in world.nodes.items():
        image = ScratchImage(world, node, folder / f"{name}-scratch.raw")
        node.commands = {**node.commands, **dict.fromkeys(READERS, image.run_reader)}

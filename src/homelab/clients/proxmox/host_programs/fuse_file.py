"""Shows a drive as a file, by answering four requests of /dev/fuse. That needs no package, module or cleanup.

Sources: linux/fuse.h, mount(2) and prctl(2).
"""

import ctypes
import errno
import os
import stat
import struct
from contextlib import suppress

from homelab.clients.proxmox.host_programs.overlay import Overlay

CLONE_NEWNS = 0x20000
MS_REC = 0x4000
MS_PRIVATE = 0x40000
PR_SET_IO_FLUSHER = 57

FUSE_VERSION = (7, 31)
FUSE_GETATTR, FUSE_READ, FUSE_WRITE, FUSE_INIT = 3, 15, 16, 26
FUSE_ASYNC_READ, FUSE_BIG_WRITES, FUSE_MAX_PAGES = 1 << 0, 1 << 5, 1 << 22
FUSE_ROOT_ID = 1
MAX_TRANSFER_PAGES = 256
MAX_TRANSFER_BYTES = 1 << 20
ATTRIBUTES_VALID_S = 1 << 30

REQUEST_HEADER = struct.Struct("<4xIQ24x")
"""The operation, and the ID of the request."""
TRANSFER_REQUEST = struct.Struct("<8xQI20x")
"""The offset and the size of a read or a write."""
REPLY_HEADER = struct.Struct("<IiQ")
"""The size of the whole reply, a negative error number or 0, and the ID of the request."""
INIT_REPLY = struct.Struct("<IIII4xI4xH34x")
"""The two parts of the version, the most bytes to read ahead, the flags, the largest write, and the most pages."""
GETATTR_REPLY = struct.Struct("<Q8xQQ44xII20x")
"""How long it is valid, the inode, the size, the mode, and the number of links."""
WRITE_REPLY = struct.Struct("<I4x")


def mount_privately(path: str) -> int:
    """Create a FUSE file that only this process and its children see, and return where its requests arrive.

    It hides the folder that it is in. The kernel removes it when the last of those processes ends. Raises OSError.
    """
    libc = ctypes.CDLL(None, use_errno=True)

    def require(result: int) -> None:
        if result:
            raise OSError(ctypes.get_errno(), f"cannot mount {path}: {os.strerror(ctypes.get_errno())}")

    libc.prctl(PR_SET_IO_FLUSHER, 1, 0, 0, 0)  # when memory is short, this process must not wait for its own file
    require(libc.unshare(CLONE_NEWNS))
    require(libc.mount(None, b"/", None, MS_REC | MS_PRIVATE, None))
    require(libc.mount(b"homelab", os.fsencode(os.path.dirname(path)), b"tmpfs", 0, b"mode=700"))
    os.close(os.open(path, os.O_CREAT))

    fd = os.open("/dev/fuse", os.O_RDWR | os.O_NONBLOCK)
    options = f"fd={fd},rootmode={stat.S_IFREG:o},user_id=0,group_id=0"
    require(libc.mount(b"homelab", os.fsencode(path), b"fuse", 0, options.encode()))
    return fd


class FuseFile:
    """Answers the kernel's requests for a drive."""

    def __init__(self, fd: int, drive: Overlay) -> None:
        self._fd = fd
        self._drive = drive
        self._request = bytearray(2 * MAX_TRANSFER_BYTES)

    def answer_next(self) -> None:
        """Answer one request, if one is waiting. An error of the drive is raised, and gets no answer."""
        try:
            os.readv(self._fd, [self._request])
        except BlockingIOError:
            return

        operation, request_id = REQUEST_HEADER.unpack_from(self._request)
        reply = self._perform(operation)
        error = -errno.ENOSYS if reply is None else 0  # the kernel then does without that operation
        reply = reply or b""
        with suppress(FileNotFoundError):  # nobody waits for this reply any more
            os.writev(self._fd, [REPLY_HEADER.pack(REPLY_HEADER.size + len(reply), error, request_id), reply])

    def _perform(self, operation: int) -> bytes | None:
        if operation == FUSE_INIT:
            flags = FUSE_ASYNC_READ | FUSE_BIG_WRITES | FUSE_MAX_PAGES
            return INIT_REPLY.pack(*FUSE_VERSION, MAX_TRANSFER_BYTES, flags, MAX_TRANSFER_BYTES, MAX_TRANSFER_PAGES)
        if operation == FUSE_GETATTR:
            return GETATTR_REPLY.pack(ATTRIBUTES_VALID_S, FUSE_ROOT_ID, self._drive.size_bytes, stat.S_IFREG | 0o600, 1)

        offset, size = TRANSFER_REQUEST.unpack_from(self._request, REQUEST_HEADER.size)
        if operation == FUSE_READ:
            return self._drive.read(offset, size)
        if operation == FUSE_WRITE:
            start = REQUEST_HEADER.size + TRANSFER_REQUEST.size
            self._drive.write(offset, bytes(self._request[start : start + size]))
            return WRITE_REPLY.pack(size)
        return None

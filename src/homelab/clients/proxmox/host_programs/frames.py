"""The zstd frames that an archive consists of. Python has no zstd before 3.14, but apt itself needs libzstd.

Source: RFC 8878.
"""

import ctypes
import errno
import struct

BLOCK_BYTES = 4096
"""The size of a block in both vma and XFS. Each frame with content begins at one."""
MAX_CONTENT_BYTES = 2 << 20
MAX_FRAME_BYTES = 3 << 20

SKIPPED_MAGIC = 0x184D2A50
SKIPPED_HEADER = struct.Struct("<II")
"""The magic number of a frame that zstd ignores, and the size of its content."""
FRAME_CHECKSUM_BYTES = 4
ZSTD_LEVEL_OPTION = 100
ZSTD_CHECKSUM_OPTION = 201


class Zstd:
    """Makes and opens frames with a checksum."""

    def __init__(self) -> None:
        memory = (ctypes.c_char_p, ctypes.c_size_t)
        self._library = library = ctypes.CDLL("libzstd.so.1")
        for function, arguments in (
            (library.ZSTD_compress2, (ctypes.c_void_p, *memory, *memory)),
            (library.ZSTD_decompress, (*memory, *memory)),
            (library.ZSTD_findFrameCompressedSize, memory),
        ):
            function.argtypes = arguments
            function.restype = ctypes.c_ssize_t  # an error is negative

        library.ZSTD_createCCtx.restype = ctypes.c_void_p
        self._context = ctypes.c_void_p(library.ZSTD_createCCtx())
        library.ZSTD_CCtx_setParameter(self._context, ZSTD_LEVEL_OPTION, 1)
        library.ZSTD_CCtx_setParameter(self._context, ZSTD_CHECKSUM_OPTION, 1)
        self._buffer = ctypes.create_string_buffer(MAX_FRAME_BYTES)

    def compress(self, content: bytes) -> bytes:
        """Return the frame of up to MAX_CONTENT_BYTES. Raises OSError."""
        size = self._library.ZSTD_compress2(self._context, self._buffer, len(self._buffer), content, len(content))
        if size < 0:
            raise OSError(errno.EIO, f"libzstd has failed with code {-size}")
        return ctypes.string_at(self._buffer, size)

    def decompress(self, data: bytes) -> tuple[bytes, int] | None:
        """Return the content and the checksum of the frame with which the data begins, or None if it is damaged."""
        frame_bytes = self._library.ZSTD_findFrameCompressedSize(data, len(data))
        if frame_bytes < 0:
            return None
        size = self._library.ZSTD_decompress(self._buffer, MAX_CONTENT_BYTES, data, frame_bytes)
        if size < 0:
            return None
        return ctypes.string_at(self._buffer, size), get_checksum(memoryview(data)[:frame_bytes])


def get_checksum(frame: bytes | memoryview) -> int:
    return int.from_bytes(frame[-FRAME_CHECKSUM_BYTES:], "little")


def pad_frame(frame: bytes) -> bytes:
    """Return the frame, followed by a skipped one that fills its last block."""
    size = -(len(frame) + SKIPPED_HEADER.size) % BLOCK_BYTES
    return frame + SKIPPED_HEADER.pack(SKIPPED_MAGIC, size) + bytes(size)

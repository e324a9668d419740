"""Finds out whether QEMU can use KVM."""

from __future__ import annotations

import functools
import re
import subprocess
import tempfile
from pathlib import Path

KVM_OPTIONS = ("-accel", "kvm", "-cpu", "host")
_BOOT_SECTOR = b"\xb0\x15\xe6\xf4".ljust(510, b"\0") + b"\x55\xaa"
"""`mov al, 21; out 0xf4, al`, which makes QEMU exit with 2 * 21 + 1."""
_BOOTED = 43
_TIMEOUT_S = 20


@functools.cache
def has_kvm() -> bool:
    """Return whether KVM runs a guest in hardware. In some VMs, /dev/kvm exists although it cannot."""
    return bool(re.search(r"\b(vmx|svm)\b", Path("/proc/cpuinfo").read_text())) and can_boot(*KVM_OPTIONS)


def can_boot(*options: str) -> bool:
    """Return whether QEMU runs a boot sector with these options."""
    with tempfile.NamedTemporaryFile(buffering=0) as disk:
        disk.write(_BOOT_SECTOR)
        words = ["qemu-system-x86_64", *options, "-nodefaults", "-display", "none"]
        words += ["-device", "isa-debug-exit,iobase=0xf4", "-drive", f"file={disk.name},format=raw"]
        try:
            return subprocess.run(words, capture_output=True, timeout=_TIMEOUT_S).returncode == _BOOTED
        except subprocess.TimeoutExpired:
            return False

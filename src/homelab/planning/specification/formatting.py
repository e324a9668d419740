"""Recognizes a cloud-init snippet that would erase a disk if it ran again. Pure.

It reads only the snippet's own text, and not the scripts that it downloads or decodes.
"""

import re
from collections.abc import Iterator

import yaml

ERASER = re.compile(
    r"""
      \bmkfs\b(?!.*\b(xfs|btrfs)\b) | \b(mkfs|pvcreate|zpool\ create)\b.*\ (-[a-z]?[fy]+|--force|--yes)\b
    | \b(mke2fs|blkdiscard|luksFormat) | \bparted\b.*\bmk(label|table)\b | \bdd\b.*\bof=["']?/dev/(?!null)
    | \bwipefs\b.*\ (-[a-z]*a|--all) | \bsgdisk\b.*\ (-[Zzo]|--zap|--clear)
    """,
    re.VERBOSE,
)
"""Unless they are forced, the tools of XFS, Btrfs, LVM and ZFS refuse a disk that has data. mke2fs does not."""
PROBE = re.compile(r"\b(blkid|findfs|isLuks|file -\w*s|lsblk\b.*(FSTYPE|fstype| -f))")
CONDITION = re.compile(r"\bif\b|\|\||&&|=\"?\$\(")
DISK = re.compile(r"/dev/(?!null|zero|zram|loop)((?:sd|vd)[a-z]+|[\w/:.-]+)")
OVERWRITE = re.compile(r"^[^#\n]*\boverwrite: *(true|yes)", re.IGNORECASE | re.MULTILINE)


def formats_disk(text: str) -> bool:
    """Return whether the snippet formats a disk without first asking what is on it."""
    try:
        settings = None if text.startswith("#!") else yaml.safe_load(text)
    except (yaml.YAMLError, ValueError):  # it may be a template, or have several parts
        settings = None
    if not isinstance(settings, dict):
        return OVERWRITE.search(text) is not None or _script_formats(text)

    setups = (*_list_entries(settings.get("disk_setup")), *_list_entries(settings.get("fs_setup")))
    return any(map(_setup_formats, setups)) or _script_formats("\n".join(_list_commands(settings)))


def _list_entries(section: object) -> list[object]:
    if isinstance(section, dict):
        return list(section.values())
    return section if isinstance(section, list) else []


def _setup_formats(entry: object) -> bool:
    """Judge an entry of disk_setup or fs_setup. With `partition: none`, cloud-init ignores `overwrite: false`."""
    if not isinstance(entry, dict) or entry.get("filesystem") == "swap":
        return False
    return bool(entry.get("overwrite")) or str(entry.get("partition", "any")).lower() == "none"


def _list_commands(settings: dict[str, object]) -> Iterator[str]:
    for section in ("bootcmd", "write_files", "runcmd"):
        for entry in _list_entries(settings.get(section)):
            if isinstance(entry, dict):
                yield str(entry.get("content", ""))
            else:
                yield " ".join(map(str, entry)) if isinstance(entry, list) else str(entry)


def _script_formats(script: str) -> bool:
    """Return whether a command erases a disk that no earlier condition has examined. A variable may be any disk."""
    examined: list[set[str]] = []
    for line in re.sub(r"\\\r?\n", " ", script).splitlines():
        if line.lstrip().startswith("#"):
            continue

        eraser = ERASER.search(line)
        before = line[: eraser.start()] if eraser else line
        if PROBE.search(before) and CONDITION.search(before):
            examined.append(set(DISK.findall(before)))

        command = line.removeprefix(before)
        disks = set(DISK.findall(command))
        is_examined = any(disks <= probed or not probed for probed in examined)
        if (disks or "$" in command) and not is_examined:
            return True
    return False

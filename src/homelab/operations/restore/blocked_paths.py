"""Decides where a restore may put a file in place of a lost volume, so that no pod starts on an empty directory."""

import posixpath
import re
from collections.abc import Sequence

from homelab.k3s_manager.backup.manifest import VolumeRecord

SYSTEM_PATH = re.compile(r"/+(boot|dev|etc|lib|proc|run|sys|usr(?!/local/))(/|$)")
"""System directories, in which no file is created to block a volume, whatever the backup says."""


def volumes_to_block(saved: Sequence[VolumeRecord], name: str) -> list[VolumeRecord]:
    """Return the volumes whose pods could start with an empty directory on this Node."""
    candidates = (volume for volume in saved if volume.node == name or volume.may_move)
    return [volume for volume in candidates if may_be_blocked(volume.path)]


def may_be_blocked(path: str) -> bool:
    """Check whether a restore may create a file at a path that the backup names."""
    return path.startswith("/") and not SYSTEM_PATH.match(posixpath.normpath(path))

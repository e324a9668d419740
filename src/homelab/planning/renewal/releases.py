"""Tells whether a VM has another release of its OS than the image at ISO_URL. Pure."""

import re
from typing import NamedTuple

from homelab.model import K3sFacts, NodeFacts
from homelab.model.settings import ImageConfig

UBUNTU_CODE_NAMES = {"jammy": "22.04", "noble": "24.04", "plucky": "25.04", "questing": "25.10", "resolute": "26.04"}
NUMBERED = re.compile(r"(ubuntu|debian)(?: GNU/Linux)?[- ](\d\d\.\d\d|\d\d\b)", re.IGNORECASE)
"""Matches the start of a name such as debian-13-genericcloud-amd64.qcow2, or `Ubuntu 24.04.3 LTS`."""


class ReleaseChange(NamedTuple):
    """What a rebuild would replace. Each is a release, such as `Ubuntu 24.04`, or else the file name of an image."""

    installed: str
    wanted: str


def parse_release(name: str) -> str:
    """Return the release in the file name of an image or the name of an OS, or "" if it has none."""
    if match := NUMBERED.match(name):
        return f"{match[1].capitalize()} {match[2]}"
    version = UBUNTU_CODE_NAMES.get(name.partition("-")[0])
    return f"Ubuntu {version}" if version else ""


def find_release_change(node: NodeFacts, k3s: K3sFacts, image: ImageConfig) -> ReleaseChange | None:
    """Return how the OS that homelab has installed in the VM differs from ISO_URL. None if it is the same or unknown.

    Earlier versions did not record the image's name. For their VMs, the release comes from the k3s node.
    """
    if node.vm is None or not node.vm.is_ours or node.is_adopted or not image.source_name:
        return None
    wanted = parse_release(image.source_name)
    if node.past.image and node.past.image.name:
        installed = parse_release(node.past.image.name) or node.past.image.name
    else:
        member = k3s.node_of(node.vm)
        installed = parse_release(member.os_name) if member and wanted else ""
    change = ReleaseChange(installed, wanted or image.source_name)
    return change if installed not in ("", change.wanted) else None

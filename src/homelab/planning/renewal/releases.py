"""Tells whether a VM has another release of its OS than the image at ISO_URL. Pure."""

import re
from collections.abc import Iterator
from typing import NamedTuple

from homelab.errors import Problem
from homelab.model import K3sFacts, NodeFacts, Plan
from homelab.model.settings import ImageConfig

UBUNTU_CODE_NAMES = {"jammy": "22.04", "noble": "24.04", "plucky": "25.04", "questing": "25.10", "resolute": "26.04"}
NUMBERED = re.compile(r"(ubuntu|debian)(?: GNU/Linux)?[- ](\d\d\.\d\d|\d\d\b)", re.IGNORECASE)
"""Captures the distribution and its version in debian-13-genericcloud-amd64.qcow2 or `Ubuntu 24.04.3 LTS`."""


class ReleaseChange(NamedTuple):
    """What a rebuild would replace. Each is a release, such as `Ubuntu 24.04`, or else the file name of an image."""

    installed: str
    wanted: str

    @property
    def is_downgrade(self) -> bool:
        """Whether both are releases of the same distribution, and the installed one is newer."""
        installed, wanted = map(NUMBERED.fullmatch, self)
        return bool(installed and wanted and installed[1] == wanted[1] and installed[2] > wanted[2])

    @property
    def keep_hint(self) -> str:
        return f"To keep {self.installed} in a rebuild, set ISO_URL to its cloud image."


def parse_release(name: str) -> str:
    """Return the release in the file name of an image or the name of an OS, or "" if it has none."""
    if match := NUMBERED.match(name):
        return f"{match[1].capitalize()} {match[2]}"
    version = UBUNTU_CODE_NAMES.get(name.partition("-")[0])
    return f"Ubuntu {version}" if version else ""


def find_release_change(node: NodeFacts, k3s_facts: K3sFacts, image: ImageConfig) -> ReleaseChange | None:
    """Return how the OS that homelab has installed in the VM differs from ISO_URL. None if it is the same or unknown.

    What the k3s node reports comes before the recorded image, because the owner may have upgraded the OS from inside.
    A custom image is the exception, because only its file name tells it from others.
    """
    if node.vm is None or not node.vm.is_ours or node.is_adopted or not image.source_name:
        return None

    wanted = parse_release(image.source_name)
    member = k3s_facts.node_of(node.vm)
    reported = parse_release(member.os_name) if member and wanted else ""
    recorded = node.past.image.name if node.past.image else ""

    is_custom = bool(recorded) and not parse_release(recorded)
    installed = recorded if is_custom else reported or parse_release(recorded)
    change = ReleaseChange(installed, wanted or image.source_name)
    return change if installed not in ("", change.wanted) else None


def describe_other_distribution(os_name: str, image: ImageConfig) -> str:
    """Return the line that says that a rebuild changes the distribution, or "" if it does not or that is unknown."""
    wanted = parse_release(image.source_name)
    distribution = wanted.partition(" ")[0]
    if not os_name or not wanted or os_name.startswith(distribution):
        return ""
    return f"New OS: {wanted} in place of {os_name}"


def list_downgrades(plan: Plan, image: ImageConfig) -> Iterator[Problem]:
    """Yield a warning for each VM that the plan rebuilds with an older release."""
    for node in plan.nodes:
        change = find_release_change(node.facts, plan.k3s, image)
        if node.makes_vm and change and change.is_downgrade:
            what = f"the rebuild takes {node.config.vm_name} from {change.installed} back to {change.wanted}"
            yield Problem(what, "ISO_URL names the older release", change.keep_hint)

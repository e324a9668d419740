"""Requests and responses of a genuine k3s, with emulated machines in place of the recorded ones.

Each line of the recording: `given` in words, the `machine` that ran `request`, and its `response`. Names, addresses and
versions of the recording become those of the emulator; everything else is compared as `matching` does it.
"""

from __future__ import annotations

import json
import re
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

from replay import matching
from replay.cases import DEFAULT_FOLDER, OF_K3S

GAP = re.compile(r"\[\.\.\. \d+ lines \.\.\.\]")
STACK = re.compile(r"\t|goroutine |created by |\S+\(.*\)$")
"""The lines below a panic, which name the functions of that release."""
UNSAID = re.compile(
    r'.*msg="(Active TLS secret|certificate CN=|Module |Failed to load kernel|Logging containerd|Running containerd'
    r"|Containerd is now|Managed etcd cluster|Reconciling bootstrap|Waiting to retrieve kube-proxy"
    r'|Running load balancer|Adding member|Applying CRD|Unknown flag --cluster-init)|\{"level":"(info|warn)"'
)
"""Progress messages of k3s and etcd that the emulator omits."""


@dataclass(frozen=True, slots=True)
class K3sCase:
    """One recorded command, the machine that ran it, and its result."""

    id: str
    given: str
    machine: str
    argv: list[str]
    exit_code: int
    out: str
    err: str
    note: str

    @property
    def is_of_today(self) -> bool:
        """Whether current k3s releases still respond in this way."""
        return "not as today" not in self.note


def k3s_cases() -> dict[str, K3sCase]:
    """Every case by its id."""
    lines = (DEFAULT_FOLDER / OF_K3S).read_text(encoding="utf-8").splitlines()
    return {case.id: case for case in (_case(json.loads(line)) for line in lines)}


def _case(record: Mapping[str, Any]) -> K3sCase:
    response, note = record["response"], record.get("note", "")
    told = response["rc"], response["stdout"], response["stderr"]
    return K3sCase(record["id"], record["given"], record["machine"], record["request"]["argv"], *told, note)


def in_the_lab(text: str, names: Mapping[str, str]) -> str:
    """Substitute the emulator's names, addresses and versions in a recorded text."""
    for recorded, own in names.items():
        text = text.replace(recorded, own)
    return text


def missing_lines(recorded: str, actual: str) -> list[str]:
    """Return the recorded lines that the log lacks. Order matters, and additional lines are ignored."""
    left = iter(actual.splitlines())
    skipped = (GAP, STACK, UNSAID)
    wanted = [line for line in recorded.splitlines() if not any(kind.match(line) for kind in skipped)]
    return [line for line in wanted if not any(re.fullmatch(matching.pattern(line), one) for one in left)]

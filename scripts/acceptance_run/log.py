"""The full log of a test. Unlike the result, it has addresses and host names."""

import re
import tempfile
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import TextIO

LINES_SHOWN = 25


@dataclass
class Log:
    """A file to which this process and its children append."""

    path: Path
    file: TextIO
    _section_start: int = 0

    def begin(self, title: str) -> None:
        """Start a section, such as the output of one command."""
        self.file.write(f"\n### {title}\n")
        self._section_start = self.path.stat().st_size

    def include(self, paths: Iterable[Path]) -> None:
        """Append these files, each as a section."""
        for path in paths:
            self.begin(path.name)
            self.file.write(path.read_text(encoding="utf-8", errors="replace"))

    def list_warnings(self) -> list[str]:
        """Return each distinct warning that homelab has printed, with the indented lines of its hint."""
        text = self.path.read_text(encoding="utf-8", errors="replace")
        return list(dict.fromkeys(re.findall(r"(?m)^warning: .*(?:\n +.*)*", text)))

    def read_last_lines(self) -> list[str]:
        """Return the end of the current section, without the line that names homelab's own log, which is not kept."""
        text = self.path.read_bytes()[self._section_start :].decode(errors="replace")
        return [line for line in text.strip().splitlines() if not line.startswith("Log: ")][-LINES_SHOWN:]


@contextmanager
def open_log() -> Iterator[Log]:
    """Create a log that only its owner can read, in the directory for temporary files."""
    with tempfile.NamedTemporaryFile(prefix="homelab-acceptance-", suffix=".log", delete=False) as created:
        path = Path(created.name)
    with path.open("a", encoding="utf-8", errors="replace", buffering=1) as file:
        yield Log(path, file)

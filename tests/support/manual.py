"""The text of the manual: the README, the runbook and the pages of `homelab help`."""

from pathlib import Path

PROJECT = Path(__file__).parents[2]
HELP_PAGES = sorted(str(file.relative_to(PROJECT)) for file in PROJECT.glob("src/homelab/help/*.md"))
PAGES = {name: (PROJECT / name).read_text(encoding="utf-8") for name in ("README.md", "RUNBOOK.md", *HELP_PAGES)}
"""The text of each page, by its path in the project."""
MANUAL = "\n".join(PAGES.values())
SOURCE = "\n".join(file.read_text(encoding="utf-8") for file in (PROJECT / "src").rglob("*.py"))
"""The code whose messages refer to the manual."""

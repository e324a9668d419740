"""Reads the Markdown pages of the manual and `.env.example`, and splits them into sections."""

import re
import tomllib
from collections.abc import Iterator
from functools import cache
from pathlib import Path
from typing import NamedTuple

from homelab.cli.help_topics import README, RELEASE_NOTES, RUNBOOK, TOPICS
from homelab.config import env_file
from homelab.runtime import invocation

SEARCH_TERMS = Path(__file__).with_name("search_terms.toml")
_TABLES_OF_CONTENTS = ("I want to…", "Reference", "Documentation")
_IMAGE = re.compile(r"^!\[.*\n", re.MULTILINE)
_LOCAL_LINK = re.compile(r"\[([^\[\]]+)\]\((?!https:)([^)#]*)#?([^)]*)\)")
"""A link within the project: its label, its path and its anchor."""
_HEADING = re.compile(r"^#+ (.+)$", re.MULTILINE)
_SECTION = re.compile(r"(#+) (.+)\n((?s:.*?))(?=^##+ |\Z)", re.MULTILINE)
_TABLE_ROW = re.compile(r"^\| (.+?) \| (.+) \|$", re.MULTILINE)
_KEY = re.compile(r"((?:^#.*\n)+)(# )?(\w+?)(_1)?=(.*)\n$", re.MULTILINE)
"""A key of `.env.example`: its comment, the `# ` of an optional key, its name, a block's suffix, and its value."""


class Section(NamedTuple):
    """The part of a page from one heading to the next, or the description of a key."""

    page: str
    """A topic, or `.env`."""
    level: int
    title: str
    body: str
    search_terms: str = ""


def find_page(topic: str) -> Path:
    """Return the file of a topic. The build copies the pages in the project's root into the package."""
    if topic in (README, RUNBOOK):
        return (invocation.PROJECT if invocation.IS_CHECKOUT else invocation.PACKAGE) / f"{topic.upper()}.md"
    return invocation.PACKAGE / "help" / f"{topic}.md"


def read_page(topic: str) -> str:
    """Return a page for a terminal, where a link to another page becomes the command that opens its target."""
    return _replace_links(topic, is_shown_whole=True)


def read_sections() -> Iterator[Section]:
    """Yield the sections to search, in reading order. Of the release notes, that is only the introduction.

    Each row of the troubleshooting table and each key of `.env` is a section too.
    """
    search_terms = tomllib.loads(SEARCH_TERMS.read_text(encoding="utf-8"))
    for topic in TOPICS:
        for marks, title, body in _SECTION.findall(_replace_links(topic, is_shown_whole=False)):
            section = Section(topic, len(marks), title, body, search_terms.get(topic, {}).get(title, ""))
            if title not in _TABLES_OF_CONTENTS and (topic != RELEASE_NOTES or section.level == 1):
                yield section
            if title == "Troubleshooting":
                rows = _TABLE_ROW.findall(body)[2:]  # without the header and the line below it
                yield from (Section(topic, section.level, symptom.replace("`", ""), cure) for symptom, cure in rows)

    for comment, is_optional, name, number, value in _KEY.findall(f"{env_file.example()}\n"):
        # The indented lines of a comment, which explain one value each, become a Markdown list.
        text = re.sub(r"(?m)^#   (\w+) +", r"- `\1`: ", comment).replace("#", "")
        default = f"\nThe default is `{value}`." if is_optional and value else ""
        yield Section(".env", 1, f"{name}_n" if number else name, text + default)


def _replace_links(topic: str, *, is_shown_whole: bool) -> str:
    """Return a page with commands in place of its links. A whole page needs none for its own sections."""

    def replace(link: re.Match[str]) -> str:
        label, path, anchor = link.groups()
        if not path and is_shown_whole:
            return label

        target = _find_topic(path) if path else topic
        if target is None:
            return label if label == path else f"{label} (see `{path}` in the repository)"

        if "homelab help" in label or label.lower() == target:
            return label
        return f"{label} (see {invocation.cite_help(_read_headings(target)[anchor] if anchor else target)})"

    return _LOCAL_LINK.sub(replace, _IMAGE.sub("", find_page(topic).read_text(encoding="utf-8")))


def _find_topic(path: str) -> str | None:
    """Return the topic that a link leads to, or None if its file is not part of the manual."""
    if path.endswith("/README.md") and not path.startswith("../"):  # that of a folder, such as tests/
        return None
    topic = Path(path).stem.lower()
    return topic if topic in TOPICS else None


@cache
def _read_headings(topic: str) -> dict[str, str]:
    """Return the headings of a page, by the anchor that GitHub gives them."""
    headings = _HEADING.findall(find_page(topic).read_text(encoding="utf-8"))
    return {re.sub(r"[^\w -]", "", heading.lower()).replace(" ", "-"): heading for heading in headings}

"""Finds the sections of the manual that cover some words."""

import re
from collections.abc import Sequence
from itertools import takewhile
from typing import NamedTuple

from homelab.cli.commands.help.pages import Section

MAX_SHOWN_WITHOUT_TITLE = 3
MIN_PREFIX_LENGTH = 3
"""A shorter word must match as a whole, so that `ha` does not find "hardware"."""
_FILLER = re.compile(r"\b(a|all|an|are|can|do|does|how|i|is|my|now|the|to|was|were|what|why)\b", re.IGNORECASE)
"""The words of a question that say nothing about its subject."""


class Matches(NamedTuple):
    """The sections to show in full, and the others that mention the words."""

    best: list[Section]
    others: list[Section]


def search(sections: Sequence[Section], query: str) -> Matches:
    """Find the sections with all words. The best have them in their title, or else mention them most often."""
    patterns = [_compile(word) for word in re.findall(r"\w+", _FILLER.sub("", query) or query)]

    def has_words(text: str) -> bool:
        return bool(patterns) and all(pattern.search(text) for pattern in patterns)

    def relevance(section: Section) -> float:
        return min(len(pattern.findall(section.markdown)) for pattern in patterns) / len(section.markdown)

    found = sorted((section for section in sections if has_words(section.markdown)), key=relevance, reverse=True)
    titled = [part for section in sections if has_words(section.title) for part in _with_subsections(section, sections)]
    best = list(dict.fromkeys(titled)) or found[:MAX_SHOWN_WITHOUT_TITLE]
    return Matches(best, [section for section in found if section not in best])


def _compile(word: str) -> re.Pattern[str]:
    """Return a pattern that also finds other forms of the word, so that `migrating` finds "migration"."""
    word = re.sub(r"_\d+$", "", word.lower())  # the manual writes VM_MEMORY_2 as VM_MEMORY_n
    stem = re.sub(r"(?<=\w{4})(ing|ion|ed|es|e|y)$|(?<=\w{3})s$", "", word)
    return re.compile(rf"\b{stem}" if len(stem) >= MIN_PREFIX_LENGTH else rf"\b{stem}s?\b", re.IGNORECASE)


def _with_subsections(section: Section, sections: Sequence[Section]) -> list[Section]:
    following = sections[sections.index(section) + 1 :]
    return [section, *takewhile(lambda other: other.level > section.level, following)]

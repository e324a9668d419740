"""Ranks the sections of the manual by how well they answer a question.

The ranking is a variant of BM25F. SQLite's FTS5 has BM25 too, but it cannot prefer a title or a search term that a
question repeats in full, and some builds of Python lack it.
"""

import math
import re
from collections import Counter
from collections.abc import Mapping, Sequence
from itertools import pairwise
from typing import NamedTuple

from homelab.cli.commands.help.pages import Section
from homelab.cli.commands.help.words import extract_terms, skim_terms

SUBJECT_COUNT = 4
"""A term of the title or the search terms counts as often as this in the text. Repeats add ever less beyond it."""
USUAL_TERM_COUNT = 100
"""A match counts less in a longer text, and more in a shorter one."""
PAIR_WEIGHT = 0.3
PHRASE_WEIGHT = 0.3
TOP_LEVEL_WEIGHT = 0.7
"""A question more often asks for a task than for a key of `.env` or the introduction of a page."""
_REFERENCE = re.compile(r" \(see `[^`]+`\)")
"""What a link has become. Its words are the title of another section."""


class _Entry(NamedTuple):
    """What the index knows of a section."""

    section: Section
    counts: Mapping[str, float]
    """The weighted number of each term, and of each pair of adjacent terms."""
    phrases: list[set[str]]
    """The terms of the title, and of each search term."""


def search(sections: Sequence[Section], query: str) -> list[Section]:
    """Return the sections that have any word of the query, with the best first. An exact title always wins."""
    text = re.sub(r"(?<=\w)_\d+\b", "_n", query.lower())  # the manual writes VM_MEMORY_2 as VM_MEMORY_n
    index = [_index(section) for section in sections if section.body.strip()]

    terms = extract_terms(text)
    section_counts = Counter(term for entry in index for term in entry.counts)
    if section_counts.keys().isdisjoint(terms):  # `fdata` finds "fdatasync"
        terms = [term for term in section_counts if term.startswith(tuple(terms)) and " " not in term]

    weights = {term: _weigh(term, section_counts[term], len(index)) for term in _with_pairs(terms)}
    scores = Counter({entry.section: _score(entry, weights) for entry in index})
    ranked = [section for section, score in scores.most_common() if score]
    return sorted(ranked, key=lambda section: section.title.lower() not in (text, f"{text}s"))  # exact titles first


def _index(section: Section) -> _Entry:
    body = _REFERENCE.sub("", section.body)
    first_sentence = re.split(r"\. |\n", re.sub(r"(?s)```.*?```", "", body).strip())[0]
    phrases = [extract_terms(phrase) for phrase in (section.title, *section.search_terms.split(", "))]

    terms = skim_terms(body)
    length = 0.4 + 0.6 * len(terms) / USUAL_TERM_COUNT
    counts = {term: count / length for term, count in Counter(_with_pairs(terms)).items()}
    for term in skim_terms(first_sentence):
        counts[term] = counts.get(term, 0) + 1
    for term in {term for phrase in phrases for term in _with_pairs(phrase)}:
        counts[term] = counts.get(term, 0) + SUBJECT_COUNT
    return _Entry(section, counts, [set(phrase) for phrase in phrases if phrase])


def _with_pairs(terms: Sequence[str]) -> list[str]:
    return [*terms, *map(" ".join, pairwise(terms))]


def _weigh(term: str, section_count: int, total: int) -> float:
    """Return the weight of a term that so many sections have. The root keeps a rare aside from deciding."""
    rarity = math.sqrt(math.log(1 + total / (section_count + 1)))
    return rarity * PAIR_WEIGHT if " " in term else rarity


def _score(entry: _Entry, weights: Mapping[str, float]) -> float:
    """Return the score for the question's terms, with a bonus for the phrase that the question covers best."""
    counts = {term: entry.counts[term] for term in weights if term in entry.counts}
    score = sum(weights[term] * count / (count + SUBJECT_COUNT) for term, count in counts.items())

    bonus = 0.0
    for phrase in entry.phrases:
        matched = [weight for term, weight in weights.items() if term in phrase]
        bonus = max(bonus, sum(matched) * (len(matched) / len(phrase)) ** 2)

    score += PHRASE_WEIGHT * bonus
    return score * TOP_LEVEL_WEIGHT if entry.section.level == 1 else score

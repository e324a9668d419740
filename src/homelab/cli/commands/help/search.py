"""Ranks the sections of the manual by how well they answer a question."""

import re
from collections import Counter
from collections.abc import Sequence
from contextlib import closing, suppress
from itertools import pairwise

from homelab.cli.commands.help.pages import Section

_FILLER = re.compile(
    r"\w+['\u2019]t\b|['\u2019]\w+|\b(a|about|all|am|an|and|any|are|as|at|be|been|but|by|can|could|did|do|does|for|from"
    r"|get|got|had|happens?|has|have|how|i|if|in|into|is|it|its|just|make|many|me|much|my|now|of|on|one|only|or"
    r"|our|should|so|some|something|that|the|them|there|they|this|to|use|using|want|was|way|we|were|what|when|where"
    r"|which|why|will|with|would|you|your)\b"
)
"""Words that say nothing about the subject. Many are rare in a manual, so they would count the most."""
_REFERENCE = re.compile(r" \(see `[^`]+`\)")
"""What a link has become. Its words are the title of another section."""
_SYNONYMS = {
    "host": "proxmox (host|node|server|machine|box)|hypervisor|mini pc|nuc|pve[0-9]",
    "vm": "(k3s |worker )?node|worker|virtual machine",
    "alert": "e?mail|notification|notify|telegram",
    "argo cd": "argocd",
    "backup": "back(ed|ing|s)? up",
    "file": "photo|picture|document",
    "k3s": "kubernetes|k8s",
    "memory": "ram",
    "mistake": "accident|accidentally",
    "move": "migrate",
    "nas": "synology|qnap|truenas",
    "off-site": "offsite",
    "remove": "deleted?|get rid of",
    "resize": "bigger|enlarge|expand|extend|grow|increase|larger|shrink|smaller",
    "server": "master",
    "ssd": "nvme",
    "update": "patch|patches|upgrade",
    "volume": "persistent volume|pvc?",
}
"""Each term replaces its synonyms and their plurals, in the question and in the manual."""


def search(sections: Sequence[Section], query: str) -> list[Section]:
    """Return the sections that have any word of the query, with the best first. An exact title always wins."""
    text = re.sub(r"(?<=\w)_\d+\b", "_n", query.lower())  # the manual writes VM_MEMORY_2 as VM_MEMORY_n
    words = re.findall(r"\w+", _normalize(text))

    sections = [section for section in sections if section.body.strip()]
    subjects = [_normalize(_describe_subject(section)) for section in sections]
    texts = [_normalize(f"{section.title} {section.body}") for section in sections]

    scores = _score_with_sqlite(subjects, words) + _score_with_sqlite(texts, words)
    scores = scores or _score_by_counting(subjects, words) + _score_by_counting(texts, words)
    ranked = [sections[index] for index, _ in scores.most_common()]
    return sorted(ranked, key=lambda section: section.title.lower() not in (text, f"{text}s"))  # exact titles first


def _describe_subject(section: Section) -> str:
    """Return the title, twice for its weight, and the first sentence. Return "" for a key of `.env`."""
    first_sentence = re.split(r"\. |\n", re.sub(r"(?s)```.*?```", "", section.body).strip())[0]
    return "" if section.page == ".env" else f"{section.title} {section.title} {first_sentence}"


def _normalize(text: str) -> str:
    text = _REFERENCE.sub("", text).lower()
    for term, synonyms in _SYNONYMS.items():
        text = re.sub(rf"\b({synonyms})s?\b", term, text)
    return _FILLER.sub("", text)


def _score_with_sqlite(texts: Sequence[str], words: Sequence[str]) -> Counter[int]:
    """Score every form of the words, and adjacent pairs, with BM25. Find nothing if this Python lacks SQLite's FTS5."""
    phrases = [*words, *words, *map(" ".join, pairwise(words))]  # a pair counts half as much as a word
    any_phrase = " OR ".join(f'"{phrase}"' for phrase in phrases)  # the quotes keep a word from being an operator
    with suppress(ImportError):
        import sqlite3  # noqa: PLC0415

        with suppress(sqlite3.OperationalError), closing(sqlite3.connect(":memory:")) as database:
            database.execute("CREATE VIRTUAL TABLE manual USING fts5(text, tokenize=porter)")
            database.executemany("INSERT INTO manual VALUES (?)", [(text,) for text in texts])
            return Counter(dict(database.execute("SELECT rowid - 1, -rank FROM manual(?)", (any_phrase,))))
    return Counter()


def _score_by_counting(texts: Sequence[str], words: Sequence[str]) -> Counter[int]:
    """Count the words that begin a word in each text, so that `fdata` finds "fdatasync"."""
    return Counter(index for index, text in enumerate(texts) for word in words if re.search(rf"\b{word}", text))

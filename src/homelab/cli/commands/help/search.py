"""Ranks the sections of the manual by how well they answer a question."""

import re
from collections.abc import Collection, Sequence
from contextlib import closing, suppress

from homelab.cli.commands.help.pages import Section

TITLE_WEIGHT = 4
_PADDING = " a" * 60
"""Lengthens every section. BM25 favours short texts, so a key of one line would otherwise beat a whole answer."""
_FILLER = re.compile(
    r"\w+['\u2019]t\b|['\u2019]\w+|\b(a|about|all|an|and|any|are|as|at|be|but|by|can|could|did|do|does|for|from|get|has"
    r"|have|how|i|if|in|into|is|it|its|me|my|now|of|on|or|should|so|that|the|there|this|to|want|was|were|what|when"
    r"|where|which|why|will|with|would|you|your)\b"
)
"""Words that say nothing about the subject. Many are rare in a manual, so they would count the most."""
_OTHER_WORDS = {
    "agent": "worker workers",
    "alert": "email mail notification notifications telegram",
    "argo": "argocd",
    "k3s": "kubernetes k8s",
    "memory": "ram",
    "off-site": "offsite",
    "remove": "delete uninstall",
    "resize": "bigger enlarge expand extend grow increase larger more shrink smaller",
    "server": "master masters",
    "update": "patch upgrade",
    "upgrade": "update",
    "volume": "persistent pv pvc",
}
"""The manual's terms, each with other words that people use for it."""


def search(sections: Sequence[Section], query: str) -> list[Section]:
    """Return the sections that have any word of the query, with the best first. An exact title always wins."""
    text = re.sub(r"(?<=\w)_\d+\b", "_n", query.lower())  # the manual writes VM_MEMORY_2 as VM_MEMORY_n
    words = set(re.findall(r"\w+", _FILLER.sub("", text)))
    terms = words | {term for term, others in _OTHER_WORDS.items() if words & set(others.split())}
    sections = [section for section in sections if section.body.strip()]
    ranked = _rank_with_sqlite(sections, terms) or _rank_by_counting(sections, terms)
    return sorted(ranked, key=lambda section: section.title.lower() not in (text, f"{text}s"))


def _rank_with_sqlite(sections: Sequence[Section], terms: Collection[str]) -> list[Section]:
    """Rank with BM25, finding every form of a word. Return an empty list if this Python lacks SQLite or its FTS5."""
    try:
        import sqlite3  # noqa: PLC0415
    except ImportError:
        return []
    rows = [(_FILLER.sub("", one.title.lower()), _FILLER.sub("", one.body.lower()) + _PADDING) for one in sections]
    any_term = " OR ".join(f'"{term}"' for term in sorted(terms))  # the quotes keep a word from being an operator
    with suppress(sqlite3.OperationalError), closing(sqlite3.connect(":memory:")) as database:
        database.execute("CREATE VIRTUAL TABLE manual USING fts5(title, body, tokenize=porter)")
        database.executemany("INSERT INTO manual VALUES (?, ?)", rows)
        select = "SELECT rowid FROM manual WHERE manual MATCH ? ORDER BY bm25(manual, ?, 1), rowid"
        return [sections[rowid - 1] for (rowid,) in database.execute(select, (any_term, TITLE_WEIGHT))]
    return []


def _rank_by_counting(sections: Sequence[Section], terms: Collection[str]) -> list[Section]:
    """Rank by the number of terms that begin a word in the section, so that `fdata` finds "fdatasync"."""

    def score(section: Section) -> int:
        parts = ((TITLE_WEIGHT, section.title.lower()), (1, section.body.lower()))
        return sum(weight for weight, text in parts for term in terms if re.search(rf"\b{term}", text))

    return sorted(filter(score, sections), key=score, reverse=True)

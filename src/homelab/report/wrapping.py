"""Wraps sentences, and lays out a problem with its cure. Pure."""

import re
from textwrap import wrap

from homelab.errors import COMMAND_INDENT
from homelab.model.subjects import as_sentence

GREP_PHRASES = (
    "using CLI fallback",
    "is healthy, skipping",
    "already in cluster, skipping",
    "K3S_EXISTING_NODE_IP not set, skipping k3s join",
)
"""People search the output for these, so they always stay on one line."""
UNBREAKABLE = re.compile("|".join((*GREP_PHRASES, "`[^`]*`", r"\d [KMGT]iB", r"\d %")))
GLUE = "\0"
"""Stands in for a space that is not a possible line break. Printable text never contains it."""
CURE_INDENT = "  "
MIN_TEXT_COLUMNS = 20
INDENTED_SENTENCE = re.compile(r" +(?:[A-Z][a-z]*:? [a-z0-9]|[^# ].*[\w)]\.$)")
"""It starts with a capitalized word or ends with a period. Other indented lines are commands, settings or rows."""
LABEL = re.compile(r"\S+: ")
"""The start of a line such as `pve1: ...`."""
TOPIC_WIDTH = 14
TOPIC = re.compile(rf"[A-Z][\w ]{{{TOPIC_WIDTH - 3}}}  (?=\S)")
"""The first column of a line from `format_topic`."""


def format_topic(label: str, text: str) -> str:
    """Return a line of a summary with two columns. If it is wrapped, it continues in the second one."""
    return label.ljust(TOPIC_WIDTH) + text


def wrap_line(prefix: str, text: str, width: int | None, indent: str | None = None) -> list[str]:
    """Return `prefix` and `text` as lines of at most `width` columns, or as one line if `width` is None.

    Later lines start with `indent`, and by default line up with the text. Words are never split.
    """
    if width is None or len(prefix) + len(text) <= width:
        return [f"{prefix}{text}".rstrip()]

    indent = " " * len(prefix) if indent is None else indent
    glued = UNBREAKABLE.sub(lambda match: match[0].replace(" ", GLUE), text)
    lines = wrap(
        glued,
        max(width, len(prefix) + MIN_TEXT_COLUMNS),
        initial_indent=prefix,
        subsequent_indent=indent,
        break_long_words=False,
        break_on_hyphens=False,
    )
    return [line.replace(GLUE, " ") for line in lines]


def format_headline(what: str, why: str, width: int) -> str:
    """Return what has failed and why. The cause gets its own line, if one line would wrap or have a second colon."""
    if not why:
        return what
    line = f"{what}: {why}"
    if len(line) <= width and line.count(": ") == 1:
        return line
    return f"{what}\n{as_sentence(why)}"


def format_cure(cure: str, width: int | None, indent: str = CURE_INDENT) -> list[str]:
    """Return the indented lines of a cure. Sentences are wrapped, and commands are not, so that they can be pasted."""
    lines = []
    for line in cure.splitlines():
        if INDENTED_SENTENCE.match(line):
            sentence = line.lstrip()
            lines += wrap_line(indent + line.removesuffix(sentence), sentence, width)
        elif topic := TOPIC.match(line):
            lines += wrap_line(indent + topic[0], line[topic.end() :], width)
        elif line.startswith(COMMAND_INDENT):  # a command
            lines.append(indent + line)
        else:
            lines += wrap_line(indent, line, width, CURE_INDENT if LABEL.match(line) and not indent else None)
    return lines


def wrap_text(text: str, width: int | None) -> str:
    """Wrap the sentences of a text like those of a cure, and keep its empty lines."""
    return text if width is None else "\n".join(format_cure(f"{text}\n", width, indent=""))


def join_lines(text: str) -> str:
    """Return the text on one line, so that a line break in a quoted message cannot pass for a line of our own."""
    return " ".join(line.strip() for line in text.split("\n")) if "\n" in text else text

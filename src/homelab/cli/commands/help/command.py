"""`homelab help [WORD...]`: lists the topics, shows one, or searches them. The parser handles `help COMMAND`."""

import argparse
from collections.abc import Iterator, Sequence
from difflib import get_close_matches
from functools import partial
from itertools import takewhile

from homelab.cli.command_table import COMMANDS, HELP, format_overview
from homelab.cli.commands.help import display, pages
from homelab.cli.commands.help.pages import Section
from homelab.cli.commands.help.search import search
from homelab.cli.common import App
from homelab.cli.help_topics import TOPICS
from homelab.cli.options import CommandParser, parse_path
from homelab.errors import ExitCode, join_hints, run_hint
from homelab.report.terminal import Output
from homelab.runtime.invocation import command

MAX_QUERY_CHARACTERS = 300
SCREEN_CHARACTERS = 1200
MAX_SHOWN = 4
MAX_LISTED = 5


def add_arguments(parser: CommandParser) -> None:
    """Declare the help text and the arguments of the command."""
    parser.description = "Show a topic of the manual, or search it. Without a word, list the commands and topics."
    parser.add_argument("words", nargs="*", metavar="WORD", help="a topic, a command, or a question in your own words")
    parser.add_argument("--env", type=parse_path, help=argparse.SUPPRESS)  # an alias of homelab may always pass it
    parser.parse_argv = partial(_parse_question, parser)


def run(args: argparse.Namespace, app: App) -> int:
    """Show what the manual has about the words."""
    query = " ".join(args.words).strip()[:MAX_QUERY_CHARACTERS]
    topic = "-".join(query.lower().split())
    sections = list(pages.read_sections())
    if not query:
        topics = "\n".join(f"  {name:<20}{page.summary}" for name, page in TOPICS.items())
        app.report.say_verbatim(f"{format_overview().strip()}\n\nTopics:\n{topics}")
    elif topic in TOPICS:
        display.show(pages.read_page(topic))
    elif ranked := search(sections, query):
        display.show("\n\n".join(_format_result(_choose_shown(query, ranked, sections), ranked)))
    else:
        Output().to_stderr(_describe_miss(query))
        return ExitCode.CONFIGURATION
    return ExitCode.OK


def _parse_question(parser: CommandParser, argv: Sequence[str]) -> argparse.Namespace:
    """Parse the arguments, and take an option of another command, such as --force, for a word."""
    args, other_words = parser.parse_known_args(argv)
    args.words += other_words
    return args


def _choose_shown(query: str, ranked: Sequence[Section], sections: Sequence[Section]) -> list[Section]:
    """Return the best section, with its subsections if the query names it, and the next best while there is room."""
    best = ranked[0]
    shown = [best]
    if query.lower() in best.title.lower():
        shown += takewhile(lambda section: section.level > best.level, sections[sections.index(best) + 1 :])
    for section in ranked[:MAX_SHOWN]:
        if section not in shown and sum(len(chosen.body) for chosen in shown) < SCREEN_CHARACTERS:
            shown.append(section)
    return shown


def _format_result(shown: Sequence[Section], ranked: Sequence[Section]) -> Iterator[str]:
    yield from (f"## {section.title} ({section.page})\n{section.body}" for section in shown)
    if others := [section for section in ranked if section not in shown]:
        yield "## See also"
        yield from (f"- {section.title} ({section.page})" for section in others[:MAX_LISTED])
        yield f"To read one, run `{command(HELP)}` with its title."


def _describe_miss(query: str) -> str:
    similar = get_close_matches(query.lower(), [*COMMANDS, *TOPICS], 1)
    return join_hints(
        f"error: nothing in the manual matches {query!r}",
        run_hint("Did you mean this?", command(HELP, *similar)) if similar else "",
        run_hint("To list the topics, or every key of .env, run:", command(HELP), command("init --example")),
    )

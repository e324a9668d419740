"""Renders Markdown with rich, for a pager on a terminal and as plain text in a pipe."""

import os
import shlex
import subprocess
import sys
import textwrap
from contextlib import suppress
from typing import ClassVar

from rich import box
from rich.console import Console, ConsoleOptions, RenderResult
from rich.markdown import CodeBlock, Heading, Markdown, MarkdownElement, TableElement
from rich.segment import Segment
from rich.table import Table
from rich.text import Text
from rich.theme import Theme

from homelab.report.terminal import Output, stdout_columns

MAX_COLUMNS = 80
LESS_OPTIONS = "-FKRX"
"""Quit if the text fits on the screen, quit on Ctrl-C, show colours, and leave the text on the screen."""
_THEME = Theme({"markdown.code": "cyan"})
"""rich's own style has a black background, which is hard to read in a light terminal."""


def show(markdown: str) -> None:
    """Print the text, on a terminal through $PAGER or less."""
    output = Output()
    text = render(markdown, min(stdout_columns(), MAX_COLUMNS), has_colours=output.has_colours(sys.stdout))
    if not (sys.stdout.isatty() and output.can_draw() and _page(text)):
        output.to_stdout(text)


def render(markdown: str, columns: int, *, has_colours: bool) -> str:
    """Return the text as lines of this width. Only a line of code may be longer."""
    console = Console(width=columns, color_system="standard" if has_colours else None, theme=_THEME)
    page = _Page(markdown, hyperlinks=False)
    if not has_colours:
        page.keep_backticks()
    with console.capture() as capture:
        console.print(page, crop=False)
    return "\n".join(line.rstrip() for line in capture.get().splitlines())


def _page(text: str) -> bool:
    """Show the text in the pager. Return False if there is none that can be started."""
    environment = {**os.environ, "LESS": f"{LESS_OPTIONS} {os.environ.get('LESS', '')}"}
    with suppress(OSError, ValueError):
        if pager := shlex.split(os.environ.get("PAGER", "less")):
            subprocess.run(pager, input=f"{text}\n", text=True, errors="replace", env=environment, check=False)
            return True
    return False


class _UnderlinedHeading(Heading):
    """A heading that stands out in plain text too."""

    def __rich_console__(self, console: Console, options: ConsoleOptions) -> RenderResult:
        yield Text(self.text.plain, style="bold")
        yield Text(("=" if self.tag == "h1" else "-") * min(len(self.text), options.max_width))


class _UnwrappedCode(CodeBlock):
    """Code whose lines stay whole, so that it can be pasted."""

    def __rich_console__(self, console: Console, options: ConsoleOptions) -> RenderResult:
        yield Segment(textwrap.indent(self.text.plain, "  "))


class _RuledTable(TableElement):
    """A table with a line between its rows, in which no word is cut off."""

    def __rich_console__(self, console: Console, options: ConsoleOptions) -> RenderResult:
        for table in super().__rich_console__(console, options):
            assert isinstance(table, Table)
            table.box = box.HORIZONTALS
            table.show_lines = True
            table.show_edge = False
            for column in table.columns:
                column.overflow = "fold"
            yield table


class _Page(Markdown):
    elements: ClassVar[dict[str, type[MarkdownElement]]] = {
        **Markdown.elements,
        "heading_open": _UnderlinedHeading,
        "fence": _UnwrappedCode,
        "table_open": _RuledTable,
    }

    def keep_backticks(self) -> None:
        """Quote inline code, because without colours nothing else shows where a command ends."""
        for block in self.parsed:
            for token in block.children or ():
                if token.type == "code_inline":
                    token.content = f"`{token.content}`"

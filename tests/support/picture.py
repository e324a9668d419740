"""Draws a terminal's output as an SVG that needs nothing from the network, and reads its text back."""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from xml.etree import ElementTree
from xml.sax.saxutils import escape

COLUMNS = 80
CELL_WIDTH = 8.4
LINE_HEIGHT = 19
MARGIN = 20
STYLE = """
text { font: 14px ui-monospace, Menlo, Consolas, "DejaVu Sans Mono", monospace; fill: #e6edf3; white-space: pre }
.s1 { font-weight: bold } .s2 { fill: #9198a1 }
.s31 { fill: #ff7b72 } .s32 { fill: #56d364 } .s33 { fill: #e3b341 } .s35 { fill: #d2a8ff } .s36 { fill: #56d4dd }
"""
"""Each class is named after the terminal's code for its style."""
STYLED = re.compile(r"\x1b\[([\d;]+)m(.*?)\x1b\[0m|([^\x1b]+)")
CURSOR_UP = re.compile(r"\r\x1b\[(\d+)A")
CLEARING = re.compile(r"\x1b\[[JK]")
NAMESPACE = "http://www.w3.org/2000/svg"


def final_lines(output: str) -> list[str]:
    """Return the lines that stay on the screen, with their colours. homelab always redraws whole lines."""
    shown, *redraws = CURSOR_UP.split(CLEARING.sub("", output))
    for count, text in zip(redraws[::2], redraws[1::2], strict=True):
        shown = "".join(shown.splitlines(keepends=True)[: -int(count)]) + text
    return shown.splitlines()


def draw(lines: Sequence[str], description: str) -> str:
    """Return the picture. It has its own background, so that it suits a light and a dark page."""
    width, height = round(COLUMNS * CELL_WIDTH) + 2 * MARGIN, len(lines) * LINE_HEIGHT + 2 * MARGIN
    rows = (
        f'<text y="{MARGIN + 14 + number * LINE_HEIGHT}">{"".join(_draw_runs(line))}</text>'
        for number, line in enumerate(lines)
        if line
    )
    return "\n".join(
        (
            f'<svg xmlns="{NAMESPACE}" role="img" width="{width}" height="{height}" viewBox="0 0 {width} {height}">',
            f"<title>{escape(description)}</title>",
            f"<style>{STYLE}</style>",
            f'<rect x="0.5" y="0.5" width="{width - 1}" height="{height - 1}" rx="8" fill="#161b22" stroke="#484f58"/>',
            *rows,
            "</svg>\n",
        )
    )


def _draw_runs(line: str) -> Iterator[str]:
    """Place each cell of a table at its own column, so that it stays aligned whichever font the reader has."""
    column = 0
    for codes, styled, plain in STYLED.findall(line):
        classes = f' class="{" ".join(f"s{code}" for code in codes.split(";"))}"' if codes else ""
        for words in re.finditer(r"\S+(?: \S+)*", styled or plain):
            x = MARGIN + (column + words.start()) * CELL_WIDTH
            yield f'<tspan x="{x:.1f}"{classes}>{escape(words[0])}</tspan>'
        column += len(styled or plain)


def read_words(svg: str) -> list[str]:
    """Return the words of a picture. Addresses and durations vary between runs, so they are left out."""
    elements = ElementTree.fromstring(svg).iter()
    text = " ".join(element.text or "" for element in elements if element.tag.endswith(("title", "tspan")))
    text = re.sub(r"\b127(\.\d+){3}\b", "ADDRESS", text)
    return re.sub(r"<?\b\d+[dhms]( \d+[hms])?\b", "DURATION", text).split()

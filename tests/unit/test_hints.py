"""Cures with several alternatives and commands."""

import ast
import re

import pytest

from homelab.errors import join_hints, run_hint
from homelab.runtime.invocation import PACKAGE


def test_each_command_and_each_alternative_gets_its_own_line():
    cure = join_hints(run_hint("List the tokens:", "pveum user token list root@pam"), "", "Or create a new one.")

    assert cure.splitlines() == ["List the tokens:", "  pveum user token list root@pam", "Or create a new one."]


@pytest.mark.slow
def test_no_printed_command_has_a_comment_that_zsh_would_take_for_arguments():
    nodes = (node for path in PACKAGE.rglob("*.py") for node in ast.walk(ast.parse(path.read_bytes())))
    texts = (node.value for node in nodes if isinstance(node, ast.Constant) and isinstance(node.value, str))

    assert [text for text in texts if re.fullmatch(".*  # .*", text)] == []

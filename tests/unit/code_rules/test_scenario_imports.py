"""Scenarios and crash tests use only the tool's public interface and `pvelab.lab`, so both can be refactored.

The demo uses the tool only as a command, to which it may pass a clock. A host's schedule is such a command too.
"""

import ast
from pathlib import Path

import pytest

PROJECT = Path(__file__).parents[3]
DOORS = {
    "pvelab.lab",
    "pvelab.port_map",
    "pvelab.workstation.account",
    "pvelab.__main__",
    "homelab.main",
    "homelab.cli.app",
}
ALLOWED = {
    "tests/e2e": DOORS,
    "tests/support/scenarios": DOORS,
    "tests/crash": DOORS,
    "scripts": DOORS | {"homelab.cli.process"},
    "src/pvelab/demo": {
        "homelab.cli.app",
        "homelab.cli.process",
        "homelab.cli.commands.schedule",
        "homelab.operations.remote_schedule",
        *(f"pvelab.{name}" for name in ("lab", "port_map", "workstation.account", "workstation.invocation")),
        *(f"pvelab.demo.{path.stem}" for path in (PROJECT / "src/pvelab/demo").glob("*.py")),
    },
}
ABOUT_IMPORTS = "test_promise_python.py"
"""Its subject is what people's scripts import from the tool."""
USES_THE_TOOL = "acceptance_run"
"""It reads .env and reaches Proxmox with the tool's own code. mypy checks it together with src."""
LOOKS_INSIDE = "look"
"""The method of Lab that exposes its internal state."""


def taken(path):
    """Yield everything that a file imports, at any depth, and each use of `Lab.look`."""
    for node in ast.walk(ast.parse(path.read_text())):
        if isinstance(node, ast.Import):
            yield from (alias.name for alias in node.names)
        elif isinstance(node, ast.ImportFrom) and node.module in (
            "homelab",
            "pvelab",
            "homelab.cli",
            "homelab.runtime",
        ):
            yield from (f"{node.module}.{alias.name}" for alias in node.names)
        elif isinstance(node, ast.ImportFrom):
            yield str(node.module)
        elif isinstance(node, ast.Attribute) and node.attr == LOOKS_INSIDE:
            yield f"pvelab.lab.Lab.{LOOKS_INSIDE}"


@pytest.mark.parametrize(("folder", "allowed"), ALLOWED.items(), ids=ALLOWED)
def test_scenarios_import_no_internals_of_the_tool_or_the_emulator(folder, allowed):
    found = (PROJECT / folder).rglob("*.py")
    files = sorted(path for path in found if path.name != ABOUT_IMPORTS and path.parent.name != USES_THE_TOOL)
    used = {(path.name, name) for path in files for name in taken(path) if name.startswith(("homelab", "pvelab"))}

    assert files
    assert {(file, name) for file, name in used if name not in allowed} == set()

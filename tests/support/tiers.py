"""A pytest plugin that adds `--quick`, the tier of tests that scripts/test runs by default."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

TESTS = Path(__file__).parents[1]
QUICK_DIRECTORIES = ("unit", "integration", "docs")
LEFT_OUT = pytest.StashKey[int]()


def is_quick(item: pytest.Item) -> bool:
    """Return whether a test belongs to the quick tier."""
    return (
        item.path.relative_to(TESTS).parts[0] in QUICK_DIRECTORIES
        or item.path.name.startswith("test_promise_")
        or item.get_closest_marker("core") is not None
    )


def has_explicit_selection(config: pytest.Config) -> bool:
    """Return whether the command line selects tests by path, name, marker or previous failure."""
    has_paths = config.args_source is pytest.Config.ArgsSource.ARGS
    return has_paths or any(config.getoption(name, None) for name in ("keyword", "markexpr", "lf"))


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--quick", action="store_true", help="run the quick tier, unless tests are selected explicitly")


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Deselect the tests that are not in the quick tier, and count them."""
    if not config.getoption("--quick") or has_explicit_selection(config):
        return
    left_out = [item for item in items if not is_quick(item)]
    items[:] = [item for item in items if is_quick(item)]
    config.hook.pytest_deselected(items=left_out)
    config.stash[LEFT_OUT] = len(left_out)
    if hasattr(config, "workeroutput"):
        config.workeroutput["left_out"] = len(left_out)


@pytest.hookimpl(optionalhook=True)
def pytest_testnodedown(node: Any) -> None:
    """Take the count from an xdist worker, because the controller collects no tests."""
    if count := getattr(node, "workeroutput", {}).get("left_out"):
        node.config.stash[LEFT_OUT] = count


def pytest_unconfigure(config: pytest.Config) -> None:
    """Print what was left out, below pytest's own summary."""
    count = config.stash.get(LEFT_OUT, 0)
    if count and not hasattr(config, "workeroutput"):
        config.get_terminal_writer().line(
            f"The quick tier left out {count:,} scenario, emulator and crash tests. To run them: scripts/test --all"
        )

"""A pytest plugin that adds `--quick`, the tier of tests that scripts/test runs by default.

That tier has the unit tests that are not marked `slow`, and the other tests that are marked `quick`.
"""

from __future__ import annotations

from pathlib import Path

import pytest

UNIT_TESTS = Path(__file__).parents[1] / "unit"


def is_quick(item: pytest.Item) -> bool:
    """Return whether a test belongs to the quick tier."""
    if item.path.is_relative_to(UNIT_TESTS):
        return item.get_closest_marker("slow") is None
    return item.get_closest_marker("quick") is not None


def may_have_quick_tests(file: Path) -> bool:
    """Judge a test file by its text, because importing every file would take longer than running the tier."""
    text = file.read_text(encoding="utf-8")
    if file.is_relative_to(UNIT_TESTS):
        return "pytestmark = pytest.mark.slow" not in text.splitlines()
    return "mark.quick" in text


def has_selection(config: pytest.Config) -> bool:
    """Return whether tests are selected by path, name, marker or previous failure."""
    has_paths = config.args_source is pytest.Config.ArgsSource.ARGS
    return has_paths or any(config.getoption(name, None) for name in ("keyword", "markexpr", "lf"))


def runs_quick_tier(config: pytest.Config) -> bool:
    """Return whether `--quick` applies. A selection overrides it."""
    return config.getoption("--quick") and not has_selection(config)


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--quick", action="store_true", help="run the quick tier, unless tests are selected explicitly")


def pytest_sessionstart(session: pytest.Session) -> None:
    """Say how long a plain `pytest` takes, before it collects the tests."""
    config = session.config
    is_parallel = config.getoption("numprocesses", None) or hasattr(config, "workerinput")
    if not (config.getoption("--quick") or has_selection(config) or is_parallel):
        writer = config.get_terminal_writer()
        writer.line("This runs every test in one process, which can take hours.", yellow=True)
        writer.line("For the quick tier, which takes about three minutes, run: scripts/test", yellow=True)
        writer.flush()


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    """Leave out the files and directories without a quick test. None leaves the decision to pytest."""
    if not runs_quick_tier(config):
        return None
    paths = collection_path.rglob("*.py") if collection_path.is_dir() else [collection_path]
    return None if any(path.match("test_*.py") and may_have_quick_tests(path) for path in paths) else True


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Deselect the remaining tests that are not in the quick tier."""
    if runs_quick_tier(config):
        config.hook.pytest_deselected(items=[item for item in items if not is_quick(item)])
        items[:] = filter(is_quick, items)


def pytest_unconfigure(config: pytest.Config) -> None:
    """Print what was left out, below pytest's own summary."""
    if runs_quick_tier(config) and not hasattr(config, "workeroutput"):
        config.get_terminal_writer().line("This was the quick tier. To run mypy and every test: scripts/test --all")

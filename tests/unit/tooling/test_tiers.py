"""The quick tier stays small, and scripts/test passes the requested tier to pytest."""

import shutil
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.slow

PROJECT = Path(__file__).parents[3]
SCENARIOS = PROJECT / "tests" / "e2e"
MAX_CORE_SCENARIOS = 80
MAX_QUICK_SCENARIOS = 15
LEFT_OUT = "This was the quick tier. To run mypy and every test: scripts/test --all"


def run_pytest(directory, *arguments):
    command = [sys.executable, "-m", "pytest", "-q", "-p", "no:cacheprovider", *arguments]
    return subprocess.run(command, cwd=directory, capture_output=True, text=True, check=True).stdout.splitlines()


@pytest.fixture(scope="module")
def core_scenarios():
    files = [path for path in SCENARIOS.rglob("test_*.py") if "mark.core" in path.read_text()]
    return [line for line in run_pytest(PROJECT, "--collect-only", "-m", "core", *files) if "::" in line]


def test_number_of_core_scenarios_is_limited(core_scenarios):
    assert 0 < len(core_scenarios) <= MAX_CORE_SCENARIOS


def test_number_of_scenarios_in_the_quick_tier_is_limited():
    marks = sum(path.read_text().count("mark.quick") for path in SCENARIOS.rglob("test_*.py"))

    assert 0 < marks <= MAX_QUICK_SCENARIOS


def test_every_scenario_directory_has_a_core_scenario(core_scenarios):
    directories = {path.parent.name for path in SCENARIOS.glob("*/test_*.py")}
    with_core = {Path(scenario.partition("::")[0]).parent.name for scenario in core_scenarios}

    assert directories
    assert directories - with_core == set()


@pytest.mark.parametrize(
    ("arguments", "passed", "reports_left_out"),
    [([], 2, True), (["-n1"], 2, True), (["tests/e2e/test_area.py"], 2, False), (["-k", "other"], 4, False)],
)
def test_quick_tier_applies_unless_tests_are_selected(tmp_path, arguments, passed, reports_left_out):
    trace = "open('imported', 'w').close()"
    files = {
        "pytest.ini": "[pytest]\ntestpaths = tests\npythonpath = tests\nmarkers =\n quick\n slow\n",
        "tests/support/tiers.py": (PROJECT / "tests/support/tiers.py").read_text(),
        "tests/unit/test_unit.py": "import pytest\ndef test_unit(): ...\n@pytest.mark.slow\ndef test_other(): ...",
        "tests/unit/test_slow.py": f"import pytest\npytestmark = pytest.mark.slow\n{trace}\ndef test_other(): ...",
        "tests/lab/conftest.py": trace,
        "tests/lab/test_emulator.py": "def test_other(): ...",
        "tests/e2e/test_area.py": "import pytest\n@pytest.mark.quick\ndef test_main(): ...\ndef test_other(): ...",
    }
    for name, text in files.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text)
    plugins = ["--disable-plugin-autoload", "-p", "xdist", "-p", "support.tiers"]
    own_temp = f"--basetemp={tmp_path / 'temp'}"  # otherwise pytest deletes the directories of earlier test runs

    lines = run_pytest(tmp_path, *plugins, own_temp, "--quick", *arguments)

    assert any(line.startswith(f"{passed} passed") for line in lines), lines
    assert (lines[-1] == LEFT_OUT) == reports_left_out
    assert (tmp_path / "imported").exists() == ("-k" in arguments)


@pytest.mark.parametrize(("arguments", "warns"), [([], True), (["--quick"], False), (["-k", "one"], False)])
def test_plain_pytest_first_says_how_long_it_takes(tmp_path, arguments, warns):
    shutil.copy(PROJECT / "tests/support/tiers.py", tmp_path / "conftest.py")
    (tmp_path / "test_one.py").write_text("import pytest\n@pytest.mark.quick\ndef test_one(): ...")

    lines = run_pytest(tmp_path, "--disable-plugin-autoload", *arguments)

    assert ("can take hours" in lines[0], lines[1].endswith("run: scripts/test")) == (warns, warns)


def run_script(project, *arguments):
    """Run a copy of scripts/test whose Python only prints its arguments, and return the output."""
    for name, body in (("scripts/setup", ""), (".venv/bin/python", 'echo "$@"')):
        (project / name).parent.mkdir(parents=True)
        (project / name).write_text(f"#!/bin/sh\n{body}\n")
        (project / name).chmod(0o755)
    script = shutil.copy(PROJECT / "scripts/test", project / "scripts")
    return subprocess.run([script, *arguments], capture_output=True, text=True, check=True).stdout


@pytest.mark.parametrize(
    ("arguments", "expected"),
    [(["-n0"], "--quick -n0"), (["-n0", "--all", "-x"], "-n0 -x"), (["--cov", "-n0"], "--cov -n0")],
)
def test_script_runs_the_quick_tier_unless_all_tests_or_coverage_are_requested(tmp_path, arguments, expected):
    assert run_script(tmp_path, *arguments).splitlines()[-1] == f"-m pytest {expected}"


@pytest.mark.parametrize(
    ("arguments", "is_quick"),
    [([], True), (["-x"], True), (["--all"], False), (["--cov"], False), (["tests/a"], False)],
)
def test_only_the_quick_tier_leaves_out_mypy_and_first_says_how_long_it_takes(tmp_path, arguments, is_quick):
    output = run_script(tmp_path, *arguments)

    assert output.startswith("The quick tests take about") == is_quick
    assert output.count("-m mypy") == (0 if is_quick else 2)


def test_help_describes_the_tiers_and_runs_nothing(tmp_path):
    output = run_script(tmp_path, "--help")

    assert output.startswith("usage: scripts/test [--all]")
    assert "-m ruff" not in output

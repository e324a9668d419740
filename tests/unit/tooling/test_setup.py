"""How the setup script uses the machine's Python, which a stub replaces here."""

import shutil
import subprocess
import sys
from pathlib import Path

import pytest

import environment
from environment import SetupError, index_url, make_virtual_environment

SCRIPTS = Path(environment.__file__).parent
HELP = "  -i, --index-url <url>  Base URL of the Python Package Index (default https://built.in/simple). More."


def fake_python(folder: Path, answers: str) -> Path:
    """Write a `python` whose `-m MODULE` is answered by the branches of a shell `case`; it logs what it was asked."""
    python = folder / "python"
    python.write_text(f'#!/bin/sh\necho "$*" >> "{folder}/asked"\ncase "$*" in\n{answers}\nesac\n')
    python.chmod(0o755)
    return python


def asked(folder: Path) -> list[str]:
    return (folder / "asked").read_text().splitlines()


def places_with_poetry(folder: Path) -> environment.Places:
    """Return a project and a home directory in which Poetry and its Python only log what they are asked."""
    places = environment.Places(project=folder, home=folder)
    places.poetry.parent.mkdir(parents=True)
    places.poetry.symlink_to(fake_python(places.poetry.parent, "*) exit 0 ;;"))
    (places.poetry_environment / "requirements").write_text("\n".join(environment.POETRY_REQUIREMENTS))
    for name in ("pyproject.toml", "poetry.lock"):
        (folder / name).touch()
    return places


def test_index_in_the_environment_is_taken_without_asking_pip(tmp_path: Path) -> None:
    python = fake_python(tmp_path, "*) exit 9 ;;")
    assert index_url(python, {"PIP_INDEX_URL": "https://own.example/simple"}) == "https://own.example/simple"
    assert not (tmp_path / "asked").exists()


def test_index_of_pips_configuration_is_taken(tmp_path: Path) -> None:
    python = fake_python(tmp_path, '"-m pip config get global.index-url") echo https://configured.example/simple ;;')
    assert index_url(python, {}) == "https://configured.example/simple"


def test_index_built_into_pip_is_taken_when_none_is_configured(tmp_path: Path) -> None:
    python = fake_python(tmp_path, f"*config*) echo 'ERROR: No such key' >&2; exit 1 ;; *) echo '{HELP}' ;;")
    assert index_url(python, {}) == "https://built.in/simple"


def test_pip_that_names_no_index_is_an_error_with_the_variable_to_set(tmp_path: Path) -> None:
    python = fake_python(tmp_path, "*config*) exit 1 ;; *) echo no such option ;;")
    with pytest.raises(SetupError, match="does not report its package index") as caught:
        index_url(python, {})
    assert "PIP_INDEX_URL" in caught.value.cure


def test_python_without_pip_is_an_error_with_the_package_to_install(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    python = fake_python(tmp_path, "*) echo 'No module named pip' >&2; exit 1 ;;")
    with pytest.raises(SetupError, match="has no working pip") as caught:
        index_url(python, {})
    assert ("brew" if sys.platform == "darwin" else "python3-pip") in caught.value.cure
    assert "No module named pip" in capsys.readouterr().err


def test_python_with_venv_needs_no_virtualenv(tmp_path: Path) -> None:
    python = fake_python(tmp_path, '"-m venv "*) exit 0 ;;')
    make_virtual_environment(python, tmp_path / "made", tmp_path / "cache", {})
    assert asked(tmp_path) == [f"-m venv {tmp_path}/made"]


def test_python_without_venv_gets_virtualenv_in_a_cache(tmp_path: Path) -> None:
    answers = f"""
        "-m venv "*) /bin/mkdir -p "{tmp_path}/made/half"; exit 1 ;;
        "-m virtualenv "*) [ "$PYTHONPATH" = "{tmp_path}/cache" ] && [ ! -e "{tmp_path}/made/half" ] ;;
    """
    make_virtual_environment(fake_python(tmp_path, answers), tmp_path / "made", tmp_path / "cache", {})
    assert asked(tmp_path)[1:] == [
        f"-m pip install --upgrade --target {tmp_path}/cache virtualenv",
        f"-m virtualenv --no-periodic-update {tmp_path}/made",
    ]


@pytest.mark.parametrize(
    ("pip", "is_kept"),
    [
        pytest.param("#!/bin/sh\necho 'pip 25.0 from {venv}/lib/pip (python 3.11)'", True, id="working"),
        pytest.param("#!/bin/sh\necho 'pip 25.0 from {venv}/lib/pip (python 3.9)'", False, id="old-python"),
        pytest.param("#!/bin/sh\necho 'pip 25.0 from /original/.venv/lib/pip (python 3.12)'", False, id="copied"),
        pytest.param("#!/gone/.venv/bin/python", False, id="moved"),
        pytest.param("#!/bin/sh\nexit 1", False, id="broken"),
        pytest.param("", False, id="missing-or-from-uv"),
    ],
)
def test_environment_is_created_before_poetry_runs_unless_it_works(tmp_path: Path, pip: str, is_kept: bool) -> None:
    places = places_with_poetry(tmp_path)
    (places.environment / "bin").mkdir(parents=True)
    if pip:
        (places.environment / "bin/pip").write_text(pip.format(venv=places.environment) + "\n")
        (places.environment / "bin/pip").chmod(0o755)

    environment.set_up(places, {"PIP_INDEX_URL": "https://own.example/simple"})

    *creations, installation = asked(places.poetry.parent)
    targets = [line.partition("--python ")[2] for line in creations]
    assert targets == ([] if is_kept else [f"{environment.base_python()} {places.environment}"])
    assert installation == f"install --no-ansi --directory {tmp_path}"


def test_link_to_an_unusable_environment_is_removed_so_that_its_target_is_not_cleared(tmp_path: Path) -> None:
    places = places_with_poetry(tmp_path)
    (tmp_path / "theirs").mkdir()
    places.environment.symlink_to(tmp_path / "theirs")

    environment.create_environment(places, Path("/chosen/python"), {})

    assert (places.environment.is_symlink(), (tmp_path / "theirs").is_dir()) == (False, True)


def test_pip_and_poetry_see_no_active_environment_and_no_rule_against_installing() -> None:
    active = {"VIRTUAL_ENV": "/a", "CONDA_PREFIX": "/b", "CONDA_DEFAULT_ENV": "b", "PIP_USER": "1", "PIP_CERT": "/c"}
    seen = environment.quiet_environment(active)
    assert seen.keys().isdisjoint({"VIRTUAL_ENV", "CONDA_PREFIX", "CONDA_DEFAULT_ENV"})
    assert (seen["PIP_USER"], seen["PIP_CERT"]) == ("0", "/c")


def test_script_started_by_another_python_continues_in_the_project_interpreter(tmp_path: Path) -> None:
    scripts = tmp_path / "project" / "scripts"
    scripts.mkdir(parents=True)
    for name in ("delete_vm.py", "own_python.py"):
        shutil.copy(SCRIPTS / name, scripts)
    own = scripts.parent / ".venv" / "bin"
    own.mkdir(parents=True)
    fake_python(own, "*) exit 7 ;;")

    done = subprocess.run([sys.executable, scripts / "delete_vm.py", "pve1", "100"], timeout=30, check=False)

    assert done.returncode == 7
    assert asked(own) == [f"{scripts / 'delete_vm.py'} pve1 100"]

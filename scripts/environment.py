"""Create .venv from poetry.lock with a per-user Poetry. `scripts/setup` runs this on a bare Python.

It uses only the standard library, and does nothing if the project files and .venv are unchanged since the last setup.
It never puts `homelab` on the user's PATH, because uv and pipx refuse to install a command whose name is taken.
"""

import argparse
import fcntl
import hashlib
import os
import re
import shutil
import subprocess
import sys
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

# The plugin reaches into Poetry, so both move together.
POETRY_REQUIREMENTS = ("poetry~=2.5.1", "poetry-plugin-pypi-mirror~=0.6.5")
ACTIVE_ENVIRONMENT = ("VIRTUAL_ENV", "CONDA_PREFIX", "CONDA_DEFAULT_ENV", "PYTHONHOME")
OLDEST_PYTHON = (3, 11)
OUTPUT_LINES_SHOWN = 20
CURE_INDEX = "See the output above. If the package index is unreachable, set PIP_INDEX_URL and run this again."


class SetupError(Exception):
    """A setup failure, with its fix."""

    def __init__(self, what: str, cure: str) -> None:
        super().__init__(what)
        self.cure = cure


@dataclass(frozen=True, slots=True)
class Places:
    """The installation paths: `.venv` in the project, and Poetry in the user's home directory."""

    project: Path
    home: Path

    @property
    def environment(self) -> Path:
        return self.project / ".venv"

    @property
    def stamp(self) -> Path:
        """The file that records the digest of the installation and the path of its Poetry, on one line each."""
        return self.environment / "homelab-setup"

    @property
    def data(self) -> Path:
        return self.home / ".local" / "share" / "homelab"

    @property
    def poetry_environment(self) -> Path:
        return self.data / "poetry"

    @property
    def poetry(self) -> Path:
        return self.poetry_environment / "bin" / "poetry"

    @property
    def poetry_link(self) -> Path:
        return self.home / ".local" / "bin" / "poetry"

    @property
    def homelab(self) -> Path:
        return self.environment / "bin" / "homelab"

    @property
    def virtualenv_cache(self) -> Path:
        return self.home / ".cache" / "homelab" / "virtualenv"


def main() -> int:
    """Set up the project that contains this file, and return the exit code."""
    parser = argparse.ArgumentParser(prog="scripts/setup", description="Create .venv from poetry.lock.")
    parser.add_argument("--no-link", action="store_true", help="do not link `poetry` into ~/.local/bin")
    links_poetry = not parser.parse_args().no_link
    places = Places(project=Path(__file__).resolve().parent.parent, home=Path.home())
    try:
        if not is_ready(places):
            with only_one_at_a_time(places):
                set_up(places, os.environ)
        if links_poetry:
            link(places.poetry_link, places.poetry)
    except (SetupError, OSError) as error:
        say(
            getattr(error, "cure", "Make that path writable, or set HOME to a writable directory, then run this again.")
        )
        say(f"scripts/setup: {error}")
        return 1
    except KeyboardInterrupt:
        say("scripts/setup: interrupted; run it again to resume")
        return 130
    if links_poetry:
        hint_at_active_environment(places, os.environ)
        hint_at_path(places, os.environ)
    return 0


def set_up(places: Places, environ: Mapping[str, str]) -> None:
    """Install or update Poetry and `.venv` to match the lock file."""
    if is_ready(places):  # another set-up has just finished
        return
    python = base_python()
    environment = quiet_environment(environ)
    environment["POETRY_PYPI_MIRROR_URL"] = index_url(python, environment)
    if not has_poetry(places):
        say(f"Installing Poetry into {places.poetry_environment} (needed once, takes about 30 seconds)")
        install_poetry(places, python, environment)
    say(f"Installing the libraries from poetry.lock into {places.environment}")
    if not is_usable(places.environment, environment):
        create_environment(places, python, environment)
    install_libraries(places, environment)
    places.stamp.write_text(f"{digest(places)}\n{places.poetry}\n")


def is_ready(places: Places) -> bool:
    """Return whether `.venv` matches the current lock and project files, and its Poetry still exists."""
    try:
        installed_digest, poetry = places.stamp.read_text().splitlines()
    except (OSError, ValueError):
        return False
    return (
        installed_digest == digest(places)
        and Path(poetry).exists()
        and (places.environment / "bin" / "python").exists()
    )


def digest(places: Places) -> str:
    """Return a digest of all that `.venv` depends on, and of its packages, which uv or pip may have changed.

    Its scripts and its link to `src` hold the project's path.
    """
    content = [str(places.project).encode()]
    content += [(places.project / name).read_bytes() for name in ("pyproject.toml", "poetry.lock")]
    content += sorted(path.name.encode() for path in places.environment.glob("lib/*/site-packages/*.dist-info"))
    return hashlib.sha256(b"\0".join(content)).hexdigest()


@contextmanager
def only_one_at_a_time(places: Places) -> Iterator[None]:
    """Hold a lock, so that a concurrent setup by the same user waits."""
    places.data.mkdir(parents=True, exist_ok=True)
    with (places.data / "setup.lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        yield


def base_python() -> Path:
    """Return the interpreter beneath an active virtual environment, or this one."""
    base = Path(sys.base_prefix, "bin", f"python{sys.version_info.major}.{sys.version_info.minor}")
    return base if base.exists() else Path(sys.executable)


def quiet_environment(environ: Mapping[str, str]) -> dict[str, str]:
    """Return the environment for pip and Poetry: no active virtual environment, `.venv` in the project."""
    kept = {name: value for name, value in environ.items() if name not in ACTIVE_ENVIRONMENT}
    return kept | {
        "PIP_REQUIRE_VIRTUALENV": "0",
        "PIP_USER": "0",
        "PIP_NO_INPUT": "1",
        "POETRY_KEYRING_ENABLED": "false",
        "POETRY_NO_INTERACTION": "1",
        "POETRY_VIRTUALENVS_CREATE": "true",
        "POETRY_VIRTUALENVS_IN_PROJECT": "true",
        "POETRY_VIRTUALENVS_USE_POETRY_PYTHON": "true",
    }


def index_url(python: Path, environment: Mapping[str, str]) -> str:
    """Return the package index that pip would use, so that Poetry uses it too.

    It tries PIP_INDEX_URL, then pip's configuration, and then the default in pip's help.
    """
    if environment.get("PIP_INDEX_URL"):
        return environment["PIP_INDEX_URL"]
    asked = [str(python), "-m", "pip", "config", "get", "global.index-url"]
    configured = subprocess.run(asked, env=environment, capture_output=True, text=True, check=False)
    if configured.returncode == 0 and configured.stdout.strip():
        return configured.stdout.strip()
    wide = {**environment, "COLUMNS": "1000"}
    shown = run([str(python), "-m", "pip", "install", "--help"], wide, f"{python} has no working pip", cure_for_pip())
    built_in = re.search(r"--index-url <url>.*?\(default:? (\S+?)\)", shown, re.DOTALL)
    if built_in is None:
        raise SetupError(
            f"{python} -m pip does not report its package index", "Set PIP_INDEX_URL, then run this again."
        )
    return built_in[1]


def cure_for_pip() -> str:
    """Return how to get pip on this system."""
    how = "brew install python" if os.uname().sysname == "Darwin" else "Debian, Ubuntu: apt-get install python3-pip"
    return f"Install pip for that Python ({how}), then run this again."


def has_poetry(places: Places) -> bool:
    """Return whether our Poetry is fully installed, in the right versions, on a Python that still exists."""
    try:
        installed = (places.poetry_environment / "requirements").read_text()
    except OSError:
        return False
    return installed == "\n".join(POETRY_REQUIREMENTS) and (places.poetry_environment / "bin" / "python").exists()


def install_poetry(places: Places, python: Path, environment: Mapping[str, str]) -> None:
    """Install Poetry and the mirror plugin into a virtual environment of their own."""
    make_virtual_environment(python, places.poetry_environment, places.virtualenv_cache, environment)
    own_python = places.poetry_environment / "bin" / "python"
    command = [str(own_python), "-m", "pip", "install", "--index-url", environment["POETRY_PYPI_MIRROR_URL"]]
    run([*command, *POETRY_REQUIREMENTS], environment, "pip could not install Poetry", CURE_INDEX)
    (places.poetry_environment / "requirements").write_text("\n".join(POETRY_REQUIREMENTS))


def make_virtual_environment(python: Path, directory: Path, cache: Path, environment: Mapping[str, str]) -> None:
    """Create a virtual environment with pip in `directory`, using virtualenv if venv is unavailable."""
    shutil.rmtree(directory, ignore_errors=True)
    by_venv = subprocess.run(
        [str(python), "-m", "venv", str(directory)], env=environment, capture_output=True, check=False
    )
    if by_venv.returncode == 0:
        return
    shutil.rmtree(directory, ignore_errors=True)
    install = [str(python), "-m", "pip", "install", "--upgrade", "--target", str(cache), "virtualenv"]
    run(install, environment, "this Python lacks venv, and pip could not install virtualenv", CURE_INDEX)
    make = [str(python), "-m", "virtualenv", "--no-periodic-update", str(directory)]
    run(make, {**environment, "PYTHONPATH": str(cache)}, "virtualenv failed", f"Remove {cache}, then run this again.")


def link(place: Path, program: Path) -> None:
    """Symlink the program so that it can be run by name, unless the user already has one there."""
    if place.exists() or not program.exists():
        return
    place.parent.mkdir(parents=True, exist_ok=True)
    place.unlink(missing_ok=True)  # one that leads nowhere
    place.symlink_to(program)


def is_usable(directory: Path, environment: Mapping[str, str]) -> bool:
    """Return whether a virtual environment has a pip of its own that runs on a supported Python.

    That is not so if it was moved or copied, if its Python is gone, or if uv created it. The tests need pip.
    """
    command = [str(directory / "bin" / "pip"), "--version"]
    try:
        answer = subprocess.run(command, env=environment, capture_output=True, text=True, check=False).stdout
    except OSError:
        return False
    found = re.search(r" from (.+) \(python (\d+)\.(\d+)\)", answer)
    if found is None:
        return False
    is_own = Path(found[1]).resolve().is_relative_to(directory.resolve())
    return is_own and (int(found[2]), int(found[3])) >= OLDEST_PYTHON


def create_environment(places: Places, python: Path, environment: Mapping[str, str]) -> None:
    """Create or replace `.venv`. Poetry would not create it if its cache has an environment for this project."""
    if places.environment.is_symlink():
        places.environment.unlink()  # its target is not ours to clear
    virtualenv = [str(places.poetry_environment / "bin" / "python"), "-m", "virtualenv", "--no-periodic-update"]
    command = [*virtualenv, "--clear", "--prompt", "homelab", "--python", str(python), str(places.environment)]
    cure = f"See the output above. Make sure that you can write to {places.project}, then run this again."
    run(command, environment, f"could not create {places.environment} with {python}", cure)


def install_libraries(places: Places, environment: Mapping[str, str]) -> None:
    """Install what poetry.lock names, and the project itself, into `.venv`."""
    command = [str(places.poetry), "install", "--no-ansi", "--directory", str(places.project)]
    run(command, environment, "Poetry could not install the libraries in poetry.lock", CURE_INDEX)


def hint_at_active_environment(places: Places, environ: Mapping[str, str]) -> None:
    """Warn that `poetry run` uses the active virtual environment, which the setup did not change."""
    active = environ.get("VIRTUAL_ENV")
    if active and Path(active) != places.environment:
        say(f"The virtual environment {active} is active. Run `deactivate` first, or `poetry run` will use it.")


PATH_LINE = 'export PATH="$HOME/.local/bin:$PATH"'


def hint_at_path(places: Places, environ: Mapping[str, str]) -> None:
    """Print how to make `poetry` work in a shell if it does not, and warn if `homelab` is not this clone's."""
    path = environ.get("PATH", "")
    homelab, poetry = shutil.which("homelab", path=path), shutil.which("poetry", path=path)
    if poetry is None and places.poetry_link.exists():
        say(f"To use `poetry` in your shell, add this line to its start-up file: {PATH_LINE}")
    if homelab and Path(homelab).resolve() != places.homelab.resolve():
        say(f"{homelab} is a different installation. For this clone, use `poetry run homelab` instead of `homelab`.")
    if poetry is None or Path(poetry).resolve() == places.poetry.resolve():
        return
    try:
        version = subprocess.run([poetry, "--version"], capture_output=True, text=True, check=False, timeout=30).stdout
    except (OSError, subprocess.TimeoutExpired):
        return
    if "version 1." in version:
        say(f"{poetry} is Poetry 1, which cannot read this project.")
        say("Upgrade it, or use .venv/bin/python instead of `poetry run python`.")


def run(command: Sequence[str], environment: Mapping[str, str], what: str, cure: str) -> str:
    """Run a command and return its output; when it fails, show the last lines of it and raise SetupError."""
    done = subprocess.run(
        command,
        env=environment,
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        check=False,
    )
    if done.returncode != 0:
        for line in done.stdout.splitlines()[-OUTPUT_LINES_SHOWN:]:
            say(f"  {line}")
        raise SetupError(what, cure)
    return done.stdout


def say(line: str) -> None:
    """Print a message to stderr, which leaves stdout to the calling script."""
    sys.stderr.write(f"{line}\n")


if __name__ == "__main__":
    sys.exit(main())

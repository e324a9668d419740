"""The launcher installs a tiny program, whose pip copies nothing from an index."""

import errno
import fcntl
import io
import os
import runpy
import shutil
import subprocess
import sys
import zipfile
from pathlib import Path
from types import SimpleNamespace

import pytest

from homelab.operations.remote_schedule import launcher

LAUNCHER_1_18 = Path(__file__).parents[3] / "data/schedule_1_18/launcher.py.txt"
PIP = """
import os, sys
assert {"--require-hashes", "--only-binary=:all:"} <= set(sys.argv)
os.mkdir(sys.argv[-1])
"""


def pack(work="print('first')", pip=PIP, requirements="", source=launcher.__file__):
    buffer = io.BytesIO()
    with zipfile.ZipFile(buffer, "w") as archive:
        archive.write(source, launcher.OWN_SOURCE)
        archive.writestr(f"{launcher.AGENT_MODULE.replace('.', '/')}.py", f"import os, sys\ndef start(): {work}")
        archive.writestr("pip/__main__.py", pip)
        archive.writestr("requirements.txt", requirements)
    return buffer.getvalue()


@pytest.fixture
def root(tmp_path, monkeypatch):
    """The directory of a finished installation."""
    (tmp_path / "sync").symlink_to(shutil.which("true"))
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.setattr(sys, "executable", os.path.realpath(sys.executable))
    monkeypatch.setattr(launcher, "NEEDED_MIB", 0)
    monkeypatch.setattr(sys, "stdin", SimpleNamespace(buffer=io.BytesIO(pack())))
    launcher.main("install", "own")
    launcher.main("accept", "own")
    return tmp_path / "own"


def update_to(root, archive):
    launcher.install(root, archive)
    launcher.end_trial(root, has_passed=True)


def run(root, script="homelab"):
    return subprocess.check_output([root / script], text=True).strip()


def test_update_keeps_the_previous_program_only_while_a_run_uses_it(root):
    update = pack("print('second')")
    (root / "staging/left-by-a-killed-installation").mkdir(parents=True)
    (root / "ca-bundle.pem.trial").write_text("left by an interrupted trial")
    with (root / "in-use").open() as lock:
        fcntl.flock(lock, fcntl.LOCK_SH)
        update_to(root, update)
    assert (run(root), len(list(root.glob("program-*")))) == ("second", 2)

    update_to(root, update)

    assert (len(list(root.glob("program-*"))), (root / "staging").exists()) == (1, False)
    assert list(root.glob("ca-bundle*")) == []
    assert root.stat().st_mode & 0o077 == 0


@pytest.mark.parametrize(
    ("changes", "needed_mib", "code"),
    [
        ({"pip": "raise SystemExit(1)"}, 0, launcher.NO_PACKAGES),
        ({}, 10**12, launcher.NOT_WRITABLE),
        ({"work": "import missing"}, 0, 1),
    ],
    ids=["no-index", "full", "does-not-start"],
)
def test_failed_update_leaves_the_previous_program_working(root, monkeypatch, changes, needed_mib, code):
    monkeypatch.setattr(launcher, "NEEDED_MIB", needed_mib)
    sys.stdin.buffer = io.BytesIO(pack(**{"work": "print('second')", "requirements": "newer"} | changes))

    with pytest.raises(SystemExit) as ended:
        launcher.main("install", "own")

    assert (ended.value.code, run(root)) == (code, "first")


@pytest.mark.parametrize(("is_upgraded", "words"), [(False, ["--cron"]), (True, ["--env", "FILE", "--cron"])])
def test_run_has_its_libraries_and_settings_also_after_an_upgrade_of_python(root, monkeypatch, is_upgraded, words):
    (libraries,) = root.glob("libraries-*")
    if is_upgraded:
        libraries.rename(root / "libraries-of-an-older-python")
    seen = []
    monkeypatch.setattr(os, "environ", dict(os.environ))
    monkeypatch.setattr(sys, "path", sys.path[:])
    monkeypatch.setattr(sys, "argv", ["homelab", *words])
    monkeypatch.setitem(sys.modules, launcher.AGENT_MODULE, SimpleNamespace(start=lambda: seen.extend(sys.argv)))

    launcher.start(next(root.glob("program-*")))

    assert (seen, sys.path[1], libraries.exists()) == (["homelab", "--cron"], str(libraries), True)
    assert Path(os.environ["HOMELAB_ENV"]).parent == root


@pytest.mark.parametrize(("action", "kept"), [("discard", "old"), ("accept", "new")])
def test_installation_of_1_18_keeps_its_program_and_settings_until_the_new_ones_pass(root, action, kept):
    def pack_version(name, **changes):
        return pack(
            f"print({name!r}, sys.argv[1:] or open(os.environ['HOMELAB_ENV']).read())", requirements=name, **changes
        )

    def write_settings(name, suffix):
        (root / "files").mkdir(exist_ok=True)
        (root / f"files/{name}123-setup.sh").touch()
        (root / f"homelab.env{suffix}").write_text(f"{name}123-setup.sh")

    shutil.rmtree(root)
    runpy.run_path(LAUNCHER_1_18)["install"](root, pack_version("old", source=LAUNCHER_1_18))
    write_settings("old", "")
    launcher.install(root, pack_version("new"))
    write_settings("new", ".trial")
    assert (run(root), run(root, "homelab.trial")) == ("old old123-setup.sh", "new new123-setup.sh")

    launcher.main(action, "own")

    assert [len(list(root.glob(pattern))) for pattern in ("program-*", "libraries-*", "*.trial")] == [1, 1, 0]
    assert (run(root), [path.name for path in root.glob("files/*")]) == (
        f"{kept} {kept}123-setup.sh",
        [f"{kept}123-setup.sh"],
    )
    launcher.remove(root)
    assert not root.exists()


def test_removal_keeps_only_the_backups(root, monkeypatch):
    (root / "data").mkdir()
    monkeypatch.setattr(sys, "argv", ["homelab", "--uninstall"])

    launcher.start(next(root.glob("program-*")))

    assert list(root.iterdir()) == [root / "data"]
    (root / "data").rmdir()
    for _ in range(2):
        launcher.main("remove", "own")
        assert not root.exists()


def test_files_stay_if_the_timer_cannot_be_removed(root):
    update_to(root, pack("sys.exit('--off' in sys.argv)"))

    with pytest.raises(SystemExit):
        launcher.remove(root)

    assert (root / "homelab").exists()


def test_mac_addresses_are_listed(tmp_path, monkeypatch, capsys):
    (tmp_path / "eth0").mkdir()
    (tmp_path / "eth0/address").write_text("bc:24:11:00:00:01\n")
    monkeypatch.setattr(launcher, "INTERFACES", tmp_path)

    launcher.main("macs", "own")

    assert capsys.readouterr().out == "bc:24:11:00:00:01\n"


def test_run_starts_on_a_read_only_disk(root, monkeypatch):
    real_open = Path.open

    def open_read_only(path, mode="r", *args, **options):
        if mode not in ("r", "rb"):
            raise OSError(errno.EROFS, "Read-only file system")
        return real_open(path, mode, *args, **options)

    started = []
    agent = SimpleNamespace(start=lambda: started.append(True))
    monkeypatch.setitem(sys.modules, launcher.AGENT_MODULE, agent)
    monkeypatch.setattr(sys, "argv", ["homelab", "--cron"])
    monkeypatch.setattr(sys, "path", list(sys.path))
    monkeypatch.setattr(os, "environ", {})
    monkeypatch.setattr(Path, "open", open_read_only)

    launcher.start(next(root.glob("program-*")))

    monkeypatch.undo()
    assert started == [True]

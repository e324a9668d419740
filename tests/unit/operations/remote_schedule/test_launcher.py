"""The launcher installs a tiny program, whose pip copies nothing from an index."""

import email
import email.policy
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

from homelab.clients import mail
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
        archive.write(mail.__file__, launcher.MAIL_SOURCE)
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


@pytest.fixture
def new_python(root, monkeypatch):
    """An installation whose libraries pip cannot install again, on a machine with a mail server."""
    (program,) = root.glob("program-*")
    (program / "pip/__main__.py").write_text("raise SystemExit(1)")
    next(root.glob("libraries-*")).rename(root / "libraries-of-an-older-python")
    mailbox = root.parent / "mailbox"
    mailbox.mkdir()
    sendmail = root.parent / "sendmail"
    sendmail.write_text(f"#!/bin/sh\n/bin/cat >'{mailbox}'/$$\n")
    sendmail.chmod(0o700)
    monkeypatch.setattr(os, "environ", dict(os.environ))
    monkeypatch.setattr(sys, "path", sys.path[:])

    def list_mails():
        return [email.message_from_bytes(file.read_bytes(), policy=email.policy.default) for file in mailbox.iterdir()]

    def start(word="--cron", error=SystemExit):
        monkeypatch.setattr(sys, "argv", ["homelab", word])
        with pytest.raises(error):
            launcher.start(program)
        return list_mails()

    return SimpleNamespace(start=start, list_mails=list_mails, sendmail=sendmail, mark=program / "standstill-mailed")


def test_scheduled_run_without_libraries_mails_root_with_the_standard_library_alone(root, new_python):
    assert subprocess.call([root / "homelab", "--env", "FILE", "--cron"]) == launcher.NO_PACKAGES

    (sent,) = new_python.list_mails()
    assert sent["Subject"].endswith(": needs attention")
    assert "Update homelab on your own computer, then run: homelab schedule\n" in sent.get_content()


@pytest.mark.parametrize(("hours", "count"), [(23, 1), (25, 2), (-25, 2)], ids=["same-day", "next-day", "clock-reset"])
def test_standstill_is_mailed_once_a_day(new_python, hours, count):
    new_python.start()
    mailed_at = new_python.mark.stat().st_mtime - hours * 3600
    os.utime(new_python.mark, (mailed_at, mailed_at))

    new_python.start()

    assert len(new_python.start()) == count


def test_standstill_is_not_mailed_while_the_owner_asks(new_python):
    assert new_python.start("--agent") == []


def test_mail_that_was_not_accepted_is_sent_by_the_next_run(new_python, capsys):
    working = new_python.sendmail.read_text()
    new_python.sendmail.write_text("#!/bin/sh\nexit 75\n")
    assert new_python.start() == []
    assert "cannot mail root: sendmail ended with code 75" in capsys.readouterr().err
    new_python.sendmail.write_text(working)

    assert len(new_python.start()) == 1


def test_program_that_cannot_be_loaded_is_mailed_with_its_error(root, new_python, monkeypatch):
    next(root.glob("program-*/pip/__main__.py")).write_text(PIP)
    monkeypatch.setattr(launcher, "AGENT_MODULE", "removed_from_python")

    (sent,) = new_python.start(error=ImportError)

    assert "No module named 'removed_from_python'" in sent.get_content()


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

"""An emulator shell cannot reach the user's crontab, systemd, keys, kubeconfig, state or `.env`."""

import shlex
import shutil
import sys

import pytest

from pvelab.__main__ import main

HOMELAB = f"{shlex.quote(sys.executable)} -m homelab.main"


@pytest.fixture
def own(tmp_path, monkeypatch):
    """The user's real home directory. Their crontab, systemctl and loginctl leave a file there if called."""
    home = tmp_path / "me"
    for name in (".env", ".config/homelab/.env", ".ssh/known_hosts", "bin/crontab", "bin/systemctl", "bin/loginctl"):
        (home / name).parent.mkdir(parents=True, exist_ok=True)
        (home / name).write_text(f'#!/bin/sh\necho "$0 $*" >> {home}/called\n')
        (home / name).chmod(0o700)
    monkeypatch.setenv("HOME", str(home))
    monkeypatch.setenv("PATH", f"{home}/bin:/usr/bin:/bin")
    for name in ("XDG_CONFIG_HOME", "XDG_STATE_HOME", "XDG_CACHE_HOME", "XDG_RUNTIME_DIR", "KUBECONFIG", "HOMELAB_ENV"):
        monkeypatch.setenv(name, str(home / name))
    monkeypatch.chdir(home)
    return home


def files(folder):
    return {file: file.is_file() and file.read_bytes() for file in folder.rglob("*")}


def in_lab(folder, script):
    return main(
        ["--seed", "healthy", "--nodes", "1", "--pace", "test", "--folder", str(folder), "--", "sh", "-ec", script]
    )


def test_schedule_kubeconfig_and_destroy_stay_in_the_emulator(own, tmp_path, capfd):
    before = files(own)
    typed = [f"{HOMELAB} schedule", "crontab -l", f"{HOMELAB} kubeconfig", f"{HOMELAB} schedule --off"]

    code = in_lab(tmp_path / "lab", "; ".join([*typed, f"{HOMELAB} destroy --dry-run"]))

    said = capfd.readouterr()
    assert code == 0, said.out + said.err
    assert f" --env {tmp_path}/lab/.env --cron --every 2 # homelab schedule\n" in said.out
    assert files(own) == before


@pytest.mark.skipif(not shutil.which("ssh", path="/usr/bin:/bin"), reason="OpenSSH is the user's own")
def test_openssh_uses_the_emulator_home_directory_although_it_ignores_the_variable(own, tmp_path, capfd):  # noqa: ARG001
    keys = tmp_path / "lab" / "home" / ".ssh"
    typed = [
        "ssh -G pve1 | grep -e ^identityfile -e ^userknownhostsfile",
        "sed 's/^/only-in-the-lab /' $SSH_PUBKEY_PATH > ~/.ssh/known_hosts",
        "ssh-keygen -F only-in-the-lab >&2",  # ends the script before anything is written to the wrong folder
        "ssh-keygen -R only-in-the-lab >&2",
        "ssh-keygen -q -t ed25519 -N '' </dev/null",
    ]

    assert in_lab(tmp_path / "lab", "; ".join(typed)) == 0

    assert {line.split()[1].rpartition("/")[0] for line in capfd.readouterr().out.splitlines()} == {str(keys)}
    assert (keys / "known_hosts").read_text() == ""
    assert (keys / "id_ed25519.pub").exists()


def test_directory_with_the_users_env_is_refused_and_that_of_an_earlier_emulator_is_not(own, tmp_path, capfd):
    before = files(own)

    assert in_lab(own, "true") == 2

    assert "the emulator would overwrite the .env there" in capfd.readouterr().err
    assert files(own) == before
    assert [in_lab(tmp_path / "lab", "true") for _ in range(2)] == [0, 0]

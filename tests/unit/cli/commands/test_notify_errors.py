"""What `homelab notify` says if no target can be used."""

from homelab.main import main
from unit.cli.commands.local_machine import env_file

__all__ = ["env_file"]


def test_unusable_ping_url_is_not_called_unset(env_file, capsys):
    env_file.write_text(f"{env_file.read_text()}\nPING_URL=https://ntfy.sh/private\n")

    assert main(["--env", str(env_file), "notify"]) == 2
    assert "PING_URL cannot be used, and NOTIFY_URL has no URL" in " ".join(capsys.readouterr().err.split())

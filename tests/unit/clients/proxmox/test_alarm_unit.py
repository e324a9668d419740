"""Runs the scripts of the watcher's timer in a real `sh`, with the real curl.

systemd and sendmail are stand-ins, and a folder stands for /run. real/test_watcher.py has the real systemd.
"""

import json
import os
import shutil
import subprocess
from dataclasses import dataclass
from pathlib import Path

import pytest

from homelab.clients.proxmox import alarm_unit
from homelab.clients.proxmox.alarm_unit import Letter, format_removal, format_request, format_start
from support.https_server import https_server, text_reply

pytestmark = pytest.mark.skipif(not shutil.which("curl"), reason="curl is not installed")

NAME = "homelab-schedule-0123abcd"
ODD_TEXT = "-n @/etc/passwd 100%s \\n \\c 'one' \"two\" $(touch ran) `touch ran` $HOME; é\n\tsecond line\n"
STAND_INS = {
    "systemctl": "exit 5",
    "systemd-run": 'until [ "$1" = -c ]; do shift; done; printf %s "$2" > "$HOME/ring"',
    "sendmail": 'cat >> "$HOME/mailbox"',
}


@dataclass
class Host:
    home: Path

    @property
    def folder(self) -> Path:
        return self.home / f"run/{NAME}-alarm"

    @property
    def mail(self) -> str:
        return (self.home / "mailbox").read_text()

    def run(self, script: str) -> subprocess.CompletedProcess[bytes]:
        moved = script.replace(" /run/", f" {self.home}/run/").replace("'/run/", f"'{self.home}/run/")
        environment = {"HOME": str(self.home), "PATH": f"{self.home}/bin:{os.environ['PATH']}"}
        return subprocess.run(
            alarm_unit.SHELL, input=moved.encode(), cwd=self.home, env=environment, capture_output=True, check=False
        )

    def ring(self) -> None:
        assert self.run((self.home / "ring").read_text()).returncode == 0


@pytest.fixture
def host(tmp_path_factory):
    home = tmp_path_factory.mktemp("host")
    (home / "bin").mkdir()
    (home / "mailbox").touch()
    for program, line in STAND_INS.items():
        (home / "bin" / program).write_text(f"#!/bin/sh\n{line}\n")
        (home / "bin" / program).chmod(0o755)
    return Host(home)


def format_script(server, content, *, has_own_ca=True):
    url = f"https://me:p%40ss@127.0.0.1:{server.port}/topic?list=[a]&b={{c}}"
    alert = Letter(format_request(url, content, has_own_ca=has_own_ca), ODD_TEXT)
    all_clear = Letter(format_request(url, {"data": b"back"}, has_own_ca=has_own_ca), "back\n")
    return format_start(NAME, 60, alert, all_clear, server.ca_bundle.read_text())


@pytest.mark.parametrize(
    ("content", "content_type", "body"),
    [
        ({"data": ODD_TEXT.encode()}, "text/plain", ODD_TEXT),
        ({"json": {"text": ODD_TEXT}}, "application/json", json.dumps({"text": ODD_TEXT})),
    ],
    ids=["ntfy", "webhook"],
)
def test_odd_text_reaches_a_server_with_a_private_ca_and_gets_one_all_clear(
    host, tmp_path, content, content_type, body
):
    with https_server(tmp_path, lambda _: text_reply("ok")) as server:
        script = format_script(server, content | {"headers": {"Title": 'A "b" \\c'}})
        assert host.run(script).returncode == 0
        assert server.asked == []

        host.ring()
        printed = [host.run(script).stdout for _ in range(2)]

    alert, all_clear = server.asked
    assert (alert.body.decode(), all_clear.body, printed) == (body, b"back", [b"posted\n", b""])
    assert (alert.headers["title"], alert.headers["content-type"]) == ('A "b" \\c', content_type)
    assert (alert.path, alert.headers["authorization"]) == ("/topic?list=%5Ba%5D&b=%7Bc%7D", "Basic bWU6cEBzcw==")
    assert (host.mail, host.folder.stat().st_mode & 0o777, list(host.home.rglob("ran"))) == ("", 0o700, [])


@pytest.mark.parametrize(
    ("status", "has_own_ca", "request_count"),
    [("403 Forbidden", True, 1), ("302 Found", True, 1), ("200 OK", False, 0)],
    ids=["refused", "redirected", "untrusted"],
)
def test_alert_that_the_url_does_not_take_is_mailed_and_so_is_its_all_clear(
    host, tmp_path, status, has_own_ca, request_count
):
    with https_server(tmp_path, lambda _: text_reply("", status, "Location: /login\r\n")) as server:
        host.run(format_script(server, {"data": b"silent"}, has_own_ca=has_own_ca))

        host.ring()
        removed = host.run(format_removal(NAME, sends_all_clear=True))

    assert (host.mail, len(server.asked)) == (f"{ODD_TEXT}back\n", request_count)
    assert (removed.returncode, removed.stdout, host.folder.exists()) == (0, b"", False)


def test_alert_without_a_usable_url_is_mailed(host):
    request = format_request("https://*.example/topic", {"data": b"silent"}, has_own_ca=False)
    assert request == ""
    host.run(format_start(NAME, 60, Letter(request, "silent\n"), Letter(request, "back\n"), ""))

    host.ring()
    host.run(format_removal(NAME, sends_all_clear=False))

    assert (host.mail, host.folder.exists()) == ("silent\n", False)


def test_host_on_which_the_timer_does_not_start_says_so(host):
    (host.home / "bin/systemd-run").write_text("#!/bin/sh\nexit 1\n")

    assert host.run(format_start(NAME, 60, Letter("", ""), Letter("", ""), "")).returncode == 1


def test_removal_succeeds_on_a_host_that_has_no_alarm(host):
    assert host.run(format_removal(NAME, sends_all_clear=True)).returncode == 0

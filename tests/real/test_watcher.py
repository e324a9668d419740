"""The watcher's timer with a real systemd and curl. pve2 passes its scripts to a Debian, and the rest is emulated."""

import json
import time

import pytest

from bench.common.household import open_home
from homelab.alerts import watcher
from homelab.clients.proxmox.alarm_unit import SHELL
from pvelab.shell.command_line import sh
from real.always_on import AlwaysOn, wait_until
from support.https_server import https_server, text_reply

pytestmark = pytest.mark.real_guests

SHORT_S, LONG_S = 3, 3600
TOPIC = "secret-topic"
SILENT = "Self-repair has fallen silent: needs attention"
BACK = "Self-repair is back: update"


@pytest.fixture
def home():
    with open_home(3) as opened:
        opened.lab.reset("self-founded")
        yield opened


@pytest.fixture
def debian(home, tmp_path):
    machine = AlwaysOn.create(home.lab, tmp_path / "debian")

    async def pass_on(process):
        if tuple(process.argv) != SHELL:
            return await sh(process)
        result = machine.run(" ".join(SHELL), await process.read())
        process.out += result.out
        return result.exit_code

    try:
        machine.boot()
        home.lab.look(lambda world: world.nodes["pve2"].commands.update(sh=pass_on))
        yield machine
    finally:
        machine.stop()


def test_timer_is_postponed_fires_once_is_set_again_and_is_gone_after_off(home, debian, tmp_path, monkeypatch):
    def postpone(delay_s):
        monkeypatch.setattr(watcher, "choose_delay_s", lambda _minutes: delay_s)
        home.tick(6, every=6)

    def read_deadline():
        """Return the Unix time at which the timer elapses."""
        (timer,) = json.loads(debian.output("systemctl list-timers --output=json '*-alarm.timer'"))
        return timer["next"] / 1e6

    def list_alarms():
        titles = [asked.headers["title"].partition("] ")[2] for asked in server.asked]
        return [title for title in titles if title.startswith("Self-repair")]

    def list_units():
        return debian.output("systemctl list-units --all --no-legend --plain '*-alarm.*' | cut -d' ' -f1").split()

    with https_server(tmp_path, lambda _: text_reply("ok"), home.lab.network.gateway) as server:
        home.account["REQUESTS_CA_BUNDLE"] = str(server.ca_bundle)
        url = f"https://{home.lab.network.gateway}:{server.port}/{TOPIC}"
        home.start_from(None, NOTIFY_URL=url, BACKUP_DIR="off")
        name = f"{home.machines['pve1'].root.name}-alarm"

        postpone(LONG_S)
        first_deadline = read_deadline()
        postpone(LONG_S)
        assert read_deadline() > first_deadline
        assert debian.output(f"stat -c '%U %a' /run/{name}") == "root 700\n"
        assert TOPIC not in debian.output(f"systemctl cat {name}.timer {name}.service")

        for count in (1, 2):
            postpone(SHORT_S)
            wait_until(lambda: not list_units())
            debian.output("systemctl daemon-reload")
            time.sleep(2 * SHORT_S)
            assert list_alarms() == [SILENT, BACK] * (count - 1) + [SILENT]

            postpone(LONG_S)
            assert list_alarms() == [SILENT, BACK] * count

        deadline = read_deadline()
        home.must("stop", "pve1", "--yes")
        assert read_deadline() > deadline + 80_000

        home.must("schedule", "--off")

    assert (list_alarms(), list_units()) == ([SILENT, BACK, SILENT, BACK], [])
    assert debian.output("find /run /etc /root /tmp /var/lib/systemd -name '*homelab*'") == ""
    assert TOPIC not in debian.output("journalctl --no-pager -o verbose")

"""A node's transient timers, and the programs with which it sends a message."""

import pytest

from pvelab.lab import SeedFailed
from pvelab.proxmox.commands.alarms import MAILBOX
from support.scenarios.messages import receiving

START = (
    "systemd-run --unit=bell --on-active=600 --timer-property=AccuracySec=1s --collect sh -c 'echo rung >> /run/log'"
)


def read_log(lab):
    return lab.shell("pve1", "cat /run/log || true")


def test_timer_elapses_once_and_is_then_unloaded(lab):
    lab.shell("pve1", START)
    with pytest.raises(SeedFailed, match="already loaded"):
        lab.shell("pve1", START)

    lab.shell("pve2", "sleep 599")
    assert (read_log(lab), lab.shell("pve1", "systemctl is-active bell.timer")) == ("", "active\n")
    lab.shell("pve2", "sleep 3600")

    assert read_log(lab) == "rung\n"
    with pytest.raises(SeedFailed, match="not loaded"):
        lab.shell("pve1", "systemctl stop bell.timer bell.service")


def test_stopped_timer_does_not_elapse_in_place_of_its_successor(lab):
    lab.shell("pve1", START)
    lab.shell("pve2", "sleep 300")

    lab.shell("pve1", f"systemctl stop bell.timer bell.service; {START}")
    lab.shell("pve2", "sleep 400")

    assert read_log(lab) == ""


def test_reboot_forgets_a_timer_and_its_folder(lab):
    lab.shell("pve1", f"mkdir /run/homelab-bell; {START}")

    lab.lasting_fault("node-down", node="pve1")()
    lab.shell("pve2", "sleep 3600")

    assert read_log(lab) == ""
    assert lab.shell("pve1", "test -e /run/homelab-bell || echo gone") == "gone\n"


@pytest.mark.parametrize(("status", "exit_code"), [(200, 0), (302, 47), (503, 22)])
def test_curl_posts_the_request_in_a_file(lab, status, exit_code):
    with receiving() as receiver:
        receiver.status = status
        request = rf'url = "{receiver.url}/topic"\nheader = "Title: Hello"\ndata-raw = "one\\ntwo"\n'

        printed = lab.shell("pve1", f"printf %b '{request}' > post; curl --fail --location --config post; echo $?")

    assert (printed, receiver.taken()) == (f"{exit_code}\n", [("/topic", "one\ntwo", "Hello", "")])


def test_mail_to_root_is_kept(lab):
    lab.shell("pve1", "echo Subject: Hello | sendmail -i root")

    assert lab.shell("pve1", f"cat {MAILBOX}") == "From lab\nSubject: Hello\n\n"

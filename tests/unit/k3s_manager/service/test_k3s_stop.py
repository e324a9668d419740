"""Stopping the pods of a node that has a Longhorn volume mounted."""

import re

import pytest

from homelab.clients.ssh.files import SudoRunner
from homelab.errors import NodeFailed
from homelab.k3s_manager.backup.restore import stop_k3s
from homelab.k3s_manager.service import install, stop
from support.fake_shell import FakeShell, done


@pytest.fixture
def shell(monkeypatch):
    for module in (install, stop):
        monkeypatch.setattr(module, "read_unit_states", lambda *_: {"k3s": "active"})
    return FakeShell(lambda *_: done())


def position(shell, ending):
    return next(number for number, line in enumerate(shell.commands) if line.endswith(ending))


@pytest.mark.parametrize("stop_node", [stop_k3s, stop.stop_for_shutdown])
def test_volumes_are_flushed_while_their_pods_run_and_get_five_minutes_to_unmount(shell, stop_node):
    stop_node(shell, "vm")

    assert position(shell, " sync") < position(shell, stop.PODS_SLICE)
    assert shell.limits_s[position(shell, stop.KILLALL)] >= 300


def test_restore_forgets_the_pod_network_once_the_pods_have_stopped(shell):
    stop_k3s(shell, "vm")

    assert position(shell, stop.KILLALL) < position(shell, " /run/flannel/subnet.env")


def test_timer_does_not_start_k3s_while_the_pods_are_being_stopped(shell):
    stop.stop_for_shutdown(shell, "vm")

    delay_s = int(re.findall(rb"sleep (\d+)", b"".join(shell.inputs))[0])
    assert delay_s > stop.GRACE_S + shell.limits_s[position(shell, stop.KILLALL)]


def test_pods_are_stopped_although_a_dead_mount_keeps_the_flush_from_ending():
    shell = FakeShell(lambda line, *_: done()._replace(exit_code=124 if line.endswith(" sync") else 0))

    stop.stop_with_pods(SudoRunner(shell), ["k3s"])

    assert re.search(r"timeout \d+ systemd-run --wait", shell.commands[position(shell, " sync")])
    assert shell.commands[-1].endswith(stop.KILLALL)


def test_k3s_keeps_running_if_its_restart_cannot_be_scheduled():
    running = done("Id=k3s.service\nLoadState=loaded\nActiveState=active\n")
    shell = FakeShell(lambda line, _: done(exit_code=1) if stop.RESTART_UNIT in line else running)

    stop.stop_for_shutdown(shell, "vm")

    assert not any("systemctl stop" in line or stop.KILLALL in line for line in shell.commands)


STORAGE = "/var/lib/rancher/k3s/storage"


def shell_with_old_killall(*, can_mount):
    """Return a machine whose k3s-killall.sh unmounts everything in k3s' directory."""
    mounted = {"/", STORAGE, "/var/lib/rancher/k3s/agent/containerd/tmpmounts/x"}

    def respond(line, _):
        if line.endswith(stop.KILLALL):
            mounted.intersection_update({"/"})
        elif "systemctl start" in line and can_mount:
            mounted.add(line.split()[-1])
        return done("".join(f"/dev/sdc {point} ext4 rw 0 0\n" for point in mounted))

    return FakeShell(respond)


def test_only_the_owners_disk_is_mounted_again_after_an_old_killall():
    shell = shell_with_old_killall(can_mount=True)

    stop.stop_with_pods(SudoRunner(shell), ["k3s"])

    assert [line.split()[-1] for line in shell.commands if "systemctl start" in line] == [STORAGE]


def test_stop_fails_if_k3s_would_start_again_without_the_disk_of_its_volumes():
    with pytest.raises(NodeFailed, match=f"cannot mount {STORAGE} again"):
        stop.stop_with_pods(SudoRunner(shell_with_old_killall(can_mount=False)), ["k3s"])

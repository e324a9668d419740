"""Every new OS is provisioned once before k3s starts on it, and no other OS is."""

from __future__ import annotations

from pvelab.lab import Lab
from support.clock import SteppingClock
from support.scenarios.harness import Homelab
from support.scenarios.interruptions import killed_at_command
from support.scenarios.world import NAME, NO_JOIN, ONLY_PVE3, ready_members

MARKER = "/var/lib/homelab/provisioned"
DEFAULTS = ("/etc/multipath/conf.d/homelab-longhorn.conf", "/etc/sysctl.d/10-homelab-inotify.conf")
OOM_GUARD = "/etc/tmpfiles.d/homelab-memory.conf"


def existing(lab: Lab, *paths: str) -> list[str]:
    return lab.shell(NAME, f"ls {' '.join(paths)} 2>/dev/null || true").split()


def marker_time(lab: Lab) -> int:
    return int(lab.shell(NAME, f"stat -c %Y {MARKER}"))


def test_vm_without_a_cluster_gets_defaults_and_a_marker_that_a_later_join_keeps(
    lab: Lab, homelab: Homelab, shared_clock: SteppingClock
) -> None:
    assert homelab(**ONLY_PVE3, **NO_JOIN).exit_code == 0

    assert existing(lab, *DEFAULTS, OOM_GUARD) == list(DEFAULTS)
    limits = lab.shell(NAME, "sysctl fs.inotify.max_user_instances fs.inotify.max_user_watches")
    assert limits.split()[2::3] == ["1024", "524288"]
    written_at = marker_time(lab)
    shared_clock.advance(600)
    assert homelab(**ONLY_PVE3).exit_code == 0
    assert marker_time(lab) == written_at


def test_rebuild_provisions_the_new_os_and_undo_leaves_the_old_one_alone(lab: Lab, homelab: Homelab) -> None:
    lab.reset("healthy", without="pve1+pve2")
    lab.shell(NAME, f"rm -f {MARKER} {' '.join(DEFAULTS)}")

    run = homelab("--replace", NAME, **ONLY_PVE3, OOM_GUARD="1")

    assert run.exit_code == 0, run.text
    assert "tmpfiles" not in run.text  # although this kernel has no lru_gen
    assert existing(lab, *DEFAULTS, OOM_GUARD, MARKER) == [*DEFAULTS, OOM_GUARD, MARKER]
    assert homelab("undo", NAME, "--yes", **ONLY_PVE3).exit_code == 0
    assert existing(lab, *DEFAULTS, OOM_GUARD, MARKER) == []


def test_os_that_was_left_unfinished_for_a_day_gets_no_marker(
    lab: Lab, homelab: Homelab, shared_clock: SteppingClock
) -> None:
    with killed_at_command("sysctl"):
        homelab(**ONLY_PVE3)
    shared_clock.advance(24 * 3600)

    assert homelab(**ONLY_PVE3).exit_code == 0

    assert NAME in ready_members(lab)
    assert existing(lab, *DEFAULTS, MARKER) == list(DEFAULTS)

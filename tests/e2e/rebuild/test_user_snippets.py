"""Rebuilds of a VM whose cloud-init user snippet replaces the name and the login that Proxmox would give a new OS.

To try them with a real cloud-init, run: scripts/real-guests stories tests/e2e/rebuild/test_user_snippets.py
"""

from shlex import quote

import pytest

from support.scenarios.interruptions import killed
from support.scenarios.on_real_linux import succeeds
from support.scenarios.world import NAME, ONLY_PVE3, change, ready_members, vm_on

SNIPPET = "local:snippets/own.yaml"
MARK = "/var/lib/snippet-has-run"


@pytest.fixture
def give_snippet(lab, homelab):
    """Create a VM whose node is named after its host name. Return a function that gives it a snippet without one."""
    succeeds(homelab, **ONLY_PVE3)
    lab.shell(NAME, "sed -i /node-name/d /etc/rancher/k3s/config.yaml")
    key = lab.shell(NAME, "cat /home/ubuntu/.ssh/authorized_keys").strip()

    def give(command):
        text = f"#cloud-config\nmanage_etc_hosts: true\nssh_authorized_keys:\n- {key}\nruncmd:\n- {command}"
        lab.shell("pve3", "pvesm set local --content iso,vztmpl,backup,snippets,import; mkdir -p /var/lib/vz/snippets")
        lab.shell("pve3", f"echo {quote(text)} > /var/lib/vz/snippets/own.yaml")
        change(lab, vm_on(lab, "pve3")[0], cicustom=f"user={SNIPPET}")

    return give


def read_cicustom(lab):
    return vm_on(lab, "pve3")[1]["config"].get("cicustom")


def has_snippet_run(lab):
    return MARK in lab.shell(NAME, f"ls {MARK} 2>/dev/null || true")


def test_harmless_snippet_runs_and_the_node_keeps_its_name_although_the_os_has_another(lab, homelab, give_snippet):
    give_snippet(f"touch {MARK}")
    members = ready_members(lab)

    succeeds(homelab, "rebuild", NAME, "--yes", **ONLY_PVE3)

    assert (read_cicustom(lab), has_snippet_run(lab)) == (f"user={SNIPPET}", True)
    assert lab.shell(NAME, "hostname").strip() != NAME
    assert ready_members(lab) == members


def test_snippet_that_installs_k3s_stays_with_the_old_os_even_if_runs_are_killed(
    lab, homelab, shared_clock, give_snippet
):
    give_snippet(f"INSTALL_K3S_SKIP_START=true touch {MARK}")

    shared_clock.advance(0)  # with real guests, a killed run would otherwise begin in the past
    with killed("POST", ".*/status/start"):
        homelab("rebuild", NAME, "--yes", **ONLY_PVE3)
    assert read_cicustom(lab) is None
    succeeds(homelab, "undo", NAME, "--yes", **ONLY_PVE3)
    assert read_cicustom(lab) == f"user={SNIPPET}"

    text = succeeds(homelab, "rebuild", NAME, "--yes", **ONLY_PVE3)
    assert f"its snippet {SNIPPET} is left out, because it installs k3s" in text
    assert (read_cicustom(lab), has_snippet_run(lab)) == (None, False)

    shared_clock.advance(0)
    with killed("POST", ".*/config", after=True):  # the old disk is attached, but the snippet is not back yet
        homelab("undo", NAME, "--yes", **ONLY_PVE3)
    assert read_cicustom(lab) is None
    succeeds(homelab, **ONLY_PVE3)
    assert read_cicustom(lab) == f"user={SNIPPET}"

    succeeds(homelab, "undo", NAME, "--yes", **ONLY_PVE3)
    assert (read_cicustom(lab), has_snippet_run(lab)) == (None, False)
    assert NAME in ready_members(lab)

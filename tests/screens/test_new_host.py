"""The way back to a redundant cluster: a dead host, `recover`, a new host, `init` and `move`."""

from dataclasses import replace

import pytest

from pvelab.lab import Lab, LabSpec, nodes_called
from support.clock import SteppingClock
from support.quick_start import QuickStart
from support.scenarios.nights import pass_nights
from support.scenarios.saved_home import volume_of
from support.scenarios.world import NAME, ready_members, vm_on
from support.screens import read_command, read_recovery

FILE = f"{volume_of('photos')}/file"


@pytest.fixture
def shared_clock():
    return SteppingClock()


@pytest.fixture
def lab(shared_clock, tmp_path):
    (first,) = nodes_called("1")
    nodes = tuple(replace(first, name=f"pve{number}") for number in (1, 2, 3, 4))
    with Lab(LabSpec(nodes=nodes), folder=tmp_path / "lab", clock=shared_clock) as started:
        yield started


@pytest.fixture
def home(lab, shared_clock, tmp_path, monkeypatch):
    """The quick start on three hosts. pve4 has yet to be bought."""
    lab.reset("bare")
    with QuickStart(lab, shared_clock, tmp_path, patch=monkeypatch) as home:
        home.power_on_pve4 = lab.lasting_fault("node-down", node="pve4")
        lab.shell("pve1", "pvecm delnode pve4")
        home.create()
        yield home


def test_dead_host_is_replaced_by_a_new_one(lab, home, screens):
    lab.fault("pod-on", node=NAME, kind="local-path", pod="photos")
    lab.shell(NAME, f"mkdir -p {volume_of('photos')}; echo precious > {FILE}; sync")
    memory = vm_on(lab, "pve3")[1]["config"]["memory"]
    pass_nights(home)
    home.kill_host("pve3")
    home.tick(36, every=12)

    days = [read_recovery(home)]
    lab.look(lambda world: world.removed_nodes.remove("pve4"))  # it joins the Proxmox cluster
    home.power_on_pve4()
    home.tick()
    days += [read_command(home, "status"), read_command(home, "init", typed="\n")]
    days += [read_command(home, "move", NAME, "pve4", typed="y\n")]
    home.taken()
    home.tick()
    days += [read_command(home, "status")]
    assert "survives" not in days[-1].text
    lab.shell("pve1", "pvecm delnode pve3")
    days += [read_command(home, "status")]

    assert [day.exit_code for day in days] == [0] * len(days)
    assert (vm_on(lab, "pve4")[1]["config"]["memory"], lab.shell(NAME, f"cat {FILE}")) == (memory, "precious\n")
    assert home.taken() == []
    home.kill_host("pve2")
    lab.wait_until(lambda: ready_members(lab) == {"k3s-vm-pve1", NAME})
    assert "cordoned" in lab.shell(NAME, "kubectl cordon k3s-vm-pve2")  # etcd still accepts writes
    assert "\n".join(day.text for day in days) == screens

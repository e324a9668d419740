"""A new router has given all k3s servers other addresses, with which etcd does not start."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from pvelab.lab import Lab
from support.clock import SteppingClock
from support.scenarios.harness import Homelab
from support.scenarios.world import address, ready_members, trusting, uuids, voters

RUNBOOK = Path(__file__).parents[3] / "RUNBOOK.md"
SERVERS = ["k3s-vm-pve1", "k3s-vm-pve2", "k3s-vm-pve3"]
VOLUME = "/var/lib/rancher/k3s/storage/pvc-photos"
DATABASE = "/var/lib/rancher/k3s/server/db"
ETCD_FILE = "etcd/member/snap/db"


def passes(clock: SteppingClock, seconds: int) -> None:
    """Advance time in small steps, so that dependent events happen too."""
    for _ in range(0, seconds, 5):
        clock.advance(5)


@pytest.fixture
def home(lab: Lab, homelab: Homelab, shared_clock: SteppingClock) -> dict[str, str | None]:
    """Settings for three servers, each with a volume, whose addresses have changed since the last run."""
    lab.reset("self-founded")
    trusting(homelab.home)
    settings = {"K3S_EXISTING_NODE_IP": ",".join(lab.k3s_servers.values()), "SSH_KNOWN_HOSTS": None}
    assert homelab(**settings).exit_code == 0
    for name in SERVERS:
        lab.shell(name, f"mkdir -p {VOLUME}; echo {name} > {VOLUME}/album")
        lab.fault("new-address", machine=name)
    passes(shared_clock, 300)
    return settings


def type_what_the_manual_shows(lab: Lab, message: str, machine: str) -> None:
    """Run the commands in the runbook section that a message names."""
    (title,) = re.findall(r"`[^`]* help ([^`]+)`", message)
    section = RUNBOOK.read_text(encoding="utf-8").partition(f"### {title}\n")[2].partition("\n### ")[0]
    for line in section.partition("```bash\n")[2].partition("```")[0].splitlines():
        lab.shell(machine, line)


def addresses(lab: Lab) -> list[str]:
    """Return the servers' current addresses."""
    return [address(lab, name) for name in SERVERS]


def test_cluster_whose_servers_all_moved_comes_back_with_all_vms_and_volumes(
    lab: Lab, homelab: Homelab, shared_clock: SteppingClock, via: str, home: dict[str, str | None]
) -> None:
    before = uuids(lab)
    old_data = lab.shell("k3s-vm-pve2", f"cat {DATABASE}/{ETCD_FILE}")
    told = homelab("--via", via, **home)
    assert told.exit_code == 3, told.text

    type_what_the_manual_shows(lab, told.err, "k3s-vm-pve2")
    passes(shared_clock, 60)
    run = homelab("--via", via, **{**home, "K3S_EXISTING_NODE_IP": address(lab, "k3s-vm-pve2")})

    assert run.exit_code == 0, run.text
    assert ready_members(lab) == set(SERVERS)
    assert voters(lab) == SERVERS
    assert uuids(lab) == before
    assert [lab.shell(name, f"cat {VOLUME}/album").strip() for name in SERVERS] == SERVERS
    assert lab.shell("k3s-vm-pve2", f"cat {DATABASE}.before-reset/{ETCD_FILE}") == old_data


def test_manual_and_scheduled_runs_report_the_old_and_new_addresses_and_change_no_vm(
    lab: Lab, homelab: Homelab, home: dict[str, str | None]
) -> None:
    before, old, new = lab.snapshot()["vms"], str(home["K3S_EXISTING_NODE_IP"]).split(","), addresses(lab)
    named = f"the addresses of {', '.join(SERVERS)} have changed"

    for options, listed, change, to_reboot in (
        (["--cron"], old, named, ", ".join(SERVERS)),
        ([], new, "the address has changed", "each server that has moved"),
    ):
        run = homelab(*options, **{**home, "K3S_EXISTING_NODE_IP": ",".join(listed)})

        assert run.exit_code == 3, run.text
        assert f"{change} (now {', '.join(new)}), and k3s does not respond at the new address" in run.err
        assert ", ".join(f"{name} {one}" for name, one in zip(SERVERS, old, strict=True)) in run.err
        assert f"Then reboot {to_reboot}." in run.err
        assert lab.snapshot()["vms"] == before


def test_restoring_the_old_addresses_recovers_k3s(
    lab: Lab, homelab: Homelab, shared_clock: SteppingClock, home: dict[str, str | None]
) -> None:
    """The router assigns the old addresses again."""
    for number, old in enumerate(str(home["K3S_EXISTING_NODE_IP"]).split(","), start=1):
        vmid = 99 + number
        lab.shell(f"pve{number}", f"qm set {vmid} --ipconfig0 ip={old}/16,gw={lab.network.gateway}")
        lab.shell(f"pve{number}", f"qm stop {vmid} && qm start {vmid}")
    passes(shared_clock, 300)

    run = homelab(**home)

    assert run.exit_code == 0, run.text
    assert voters(lab) == SERVERS


def test_server_joins_again_while_another_one_is_still_left_out_of_etcd(
    lab: Lab, homelab: Homelab, shared_clock: SteppingClock, home: dict[str, str | None]
) -> None:
    type_what_the_manual_shows(lab, homelab(**home).err, "k3s-vm-pve2")
    passes(shared_clock, 60)

    homelab("--node", "pve1", **{**home, "K3S_EXISTING_NODE_IP": address(lab, "k3s-vm-pve2")})

    assert voters(lab) == ["k3s-vm-pve1", "k3s-vm-pve2"]


def test_other_servers_are_asked_and_no_reset_is_advised_if_only_the_named_one_has_moved(
    lab: Lab, homelab: Homelab, shared_clock: SteppingClock
) -> None:
    lab.reset("self-founded")
    trusting(homelab.home)
    assert homelab(SSH_KNOWN_HOSTS=None).exit_code == 0
    lab.fault("new-address", machine="k3s-vm-pve1")
    passes(shared_clock, 60)

    run = homelab(SSH_KNOWN_HOSTS=None)

    assert run.exit_code == 3, run.text
    assert run.out.count("already in cluster, skipping") == 2
    assert "k3s-vm-pve1 is not Ready: the address of the VM has changed since it joined etcd" in run.err
    assert "help All k3s servers" not in run.err


def test_server_that_is_listed_by_a_name_has_not_moved_when_its_k3s_stops(lab: Lab, homelab: Homelab) -> None:
    lab.reset("self-founded")
    trusting(homelab.home, "Host master", f"  HostName {address(lab, 'k3s-vm-pve1')}")
    settings = {"K3S_EXISTING_NODE_IP": "master", "KUBECONFIG": None, "SSH_KNOWN_HOSTS": None}
    assert homelab(**settings).exit_code == 0
    for name in SERVERS:
        lab.shell(name, "systemctl stop k3s")

    run = homelab(**settings)

    assert run.exit_code == 3, run.text
    assert "changed (now" not in run.text
    assert "help All k3s servers" not in run.text
    assert "'sudo systemctl start --no-block k3s'" in run.err

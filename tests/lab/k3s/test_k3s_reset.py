"""`k3s server --cluster-reset`, after which one server continues alone and the others may join again."""

from __future__ import annotations

import pytest

from lab.faults.test_guest_faults import passes
from lab.k3s.test_k3s_servers import k3s, voters
from pvelab.lab import Lab

CONFIG = "/etc/rancher/k3s/config.yaml"
WITHOUT_SERVER = f"sed -i '/^server:/d' {CONFIG}"
CONFIG = "/etc/rancher/k3s/config.yaml"
RESET = "k3s server --cluster-reset"
FIRST, SECOND, THIRD = "k3s-vm-pve1", "k3s-vm-pve2", "k3s-vm-pve3"


def said(lab: Lab, machine: str, line: str) -> str:
    """Run a command, and return its output and exit code."""
    return lab.shell(machine, f"{line} 2>&1; echo $?")


def is_ready(lab: Lab, name: str) -> bool:
    return bool(k3s(lab)["nodes"][name]["ready"])


@pytest.fixture
def moved(lab: Lab) -> Lab:
    """Three servers whose addresses have changed."""
    lab.reset("self-founded")
    for name in (FIRST, SECOND, THIRD):
        lab.fault("new-address", machine=name)
    passes(lab, 60)
    return lab


def test_server_that_was_reset_continues_alone_and_the_others_join_again(moved: Lab) -> None:
    refused = said(moved, SECOND, RESET)
    assert refused.endswith('remove server from configuration before resetting"\n1\n')
    moved.shell(SECOND, WITHOUT_SERVER)
    assert "listen tcp :6443: bind: address already in use" in said(moved, SECOND, RESET)
    moved.shell(SECOND, "systemctl stop k3s")

    done = said(moved, SECOND, RESET)

    assert "Managed etcd cluster membership has been reset, restart without --cluster-reset flag now." in done
    assert done.endswith("\n0\n")
    assert "you must first manually delete the /var/lib/rancher/k3s/server/db/reset-flag" in said(moved, SECOND, RESET)
    moved.shell(SECOND, f"echo 'disable-network-policy: true' >> {CONFIG}; systemctl start k3s")
    passes(moved, 60)
    moved.shell(SECOND, f"sed -i '/^disable-network-policy:/d' {CONFIG}; systemctl restart k3s")
    moved.wait_until(lambda: is_ready(moved, SECOND))
    assert voters(moved) == [SECOND]
    assert set(k3s(moved)["nodes"]) == {FIRST, SECOND, THIRD}
    moved.wait_until(lambda: not is_ready(moved, FIRST))
    assert "NotAMember" in moved.shell(SECOND, f"kubectl get node {FIRST} -o json")
    moved.shell(FIRST, "systemctl restart --no-block k3s")
    passes(moved, 20)
    log = moved.shell(FIRST, "journalctl -u k3s -n 1 -o cat --no-pager")
    assert "is a not a member of the etcd cluster" in log and log.count("https://") == 4

    address = moved.shell(SECOND, "hostname -I").split()[0]
    moved.shell(THIRD, f"systemctl stop k3s; rm -r /var/lib/rancher/k3s/server/db; {WITHOUT_SERVER}")
    moved.shell(THIRD, f"echo 'server: https://{address}:6443' >> {CONFIG}; systemctl start k3s")
    moved.wait_until(lambda: voters(moved) == [SECOND, THIRD])


def test_server_left_out_of_a_reset_waits_for_etcd_without_a_removal_notice(lab: Lab) -> None:
    lab.reset("fresh", servers=3)
    for name in ("k3s-server2", "k3s-server3"):
        lab.shell(name, "systemctl stop k3s")
    lab.shell("k3s-server", f"systemctl stop k3s; {RESET}; systemctl start k3s")
    lab.shell("k3s-server2", "systemctl start --no-block k3s")
    passes(lab, 60)
    log = lab.shell("k3s-server2", "journalctl -u k3s -o cat --no-pager")
    assert log.count("Waiting for etcd server to become available") > 5 and "removed" not in log
    assert voters(lab) == ["k3s-server"]


def test_etcd_without_its_quorum_accepts_connections_on_port_2379_and_never_answers(lab: Lab) -> None:
    lab.reset("fresh", servers=3)
    where, probe = lab.network.outside(2), "curl -sko /dev/null --max-time 5 -w '%{remote_ip}' https://"
    assert said(lab, "k3s-server", f"{probe}{where}:2379") == f"{where}56\n"
    for name in ("k3s-server", "k3s-server3"):
        lab.shell(name, "systemctl stop k3s")
    assert said(lab, "k3s-server", f"{probe}{where}:2379") == f"{where}28\n"
    assert said(lab, "k3s-server", f"{probe}{where}:2380") == f"{where}56\n"
    assert said(lab, "k3s-server", f"{probe}{lab.network.outside(3)}:2379") == "7\n"
    lab.fault("wall", machine="k3s-server", port=2379)
    assert said(lab, "k3s-server", f"{probe}{where}:2379") == "28\n"


@pytest.mark.parametrize(
    ("line", "complaint"),
    [
        ("k3s server", "only server --cluster-reset is known here"),
        (f"{RESET} --cluster-reset-restore-path=/x", "snapshot path does not exist: /x"),
        (RESET, "the lab does not emulate two clusters with the same data"),
    ],
)
def test_unsupported_reset_is_refused_by_name(lab: Lab, line: str, complaint: str) -> None:
    lab.reset("fresh", servers=3)
    lab.shell("k3s-server", "systemctl stop k3s")
    assert complaint in said(lab, "k3s-server", line)

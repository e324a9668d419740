"""OpenSSH's client reaches machines on the local network through a node with `ssh -J`."""

import subprocess
from contextlib import suppress

import pytest

from lab.lab_clients import address
from lab.network.test_neighbours import address_of, mac
from pvelab.lab import Lab

PATIENCE_S = 20.0
TRIES = 3
"""On a busy machine, ssh occasionally stalls before it prints anything."""
CONFIG = """
BatchMode yes
IdentityFile {key}
IdentitiesOnly yes
GlobalKnownHostsFile none
Host 127.*.1.*
  UserKnownHostsFile {known_hosts}
Host *
  UserKnownHostsFile /dev/null
  StrictHostKeyChecking no
"""


def jump(lab, target, command="hostname", node=""):
    """Run `ssh -J root@NODE TARGET COMMAND` with the emulator's key. The guests' host keys are not known yet."""
    env = lab.env
    config = lab.folder / "ssh_config"
    config.write_text(CONFIG.format(key=env["SSH_KEY_PATH"], known_hosts=env["SSH_KNOWN_HOSTS"]))
    through = f"root@{address(lab, node)}:{env['SSH_PORT']}"
    words = ["ssh", "-F", str(config), "-J", through, "-p", env["VM_SSH_PORT"], target, command]
    for _ in range(TRIES - 1):
        with suppress(subprocess.TimeoutExpired):
            return subprocess.run(words, capture_output=True, text=True, timeout=PATIENCE_S, check=False)
    return subprocess.run(words, capture_output=True, text=True, timeout=PATIENCE_S, check=False)


def link_local(mac_address):
    """Compute the EUI-64 address: flip the second bit of the first octet, and insert ff:fe in the middle."""
    first, *rest = (int(octet, 16) for octet in mac_address.split(":"))
    a, b, c, d, e = rest
    return f"fe80::{first ^ 2:x}{a:02x}:{b:x}ff:fe{c:02x}:{d:x}{e:02x}"


def passed_s(lab, since):
    return lab.look(lambda world: world.clock.now()) - since


@pytest.mark.parametrize("node", ["pve1", "pve3"])
def test_guest_is_reached_through_any_node_by_the_address_that_follows_from_its_mac(lab: Lab, node):
    lab.reset("unjoined")
    guest = link_local(mac(lab, 100))

    assert jump(lab, f"ubuntu@{guest}%vmbr0", node=node).stdout == "k3s-vm-pve3\n"
    assert jump(lab, f"ubuntu@{address_of(lab, 100)}", node=node).stdout == "k3s-vm-pve3\n"


@pytest.mark.parametrize(
    ("target", "said", "after_s"),
    [
        ("fe80::1%vmbr0", "Connection timed out", 135),
        ("{guest}%vmbr1", "Connection timed out", 135),
        ("{guest}%vmbr7", "Name or service not known", 0),
        ("{guest}", "open failed", 0),
        ("127.{octet}.2.99", "No route to host", 3),
        ("192.0.2.1", "open failed", 0),
        ("k3s-vm-pve3", "Temporary failure in name resolution", 0),
    ],
)
def test_target_that_does_not_exist_is_refused_as_openssh_does(lab: Lab, target, said, after_s):
    lab.reset("unjoined")
    started = lab.look(lambda world: world.clock.now())
    host = target.format(guest=link_local(mac(lab, 100)), octet=lab.network.octet)

    answer = jump(lab, f"ubuntu@{host}")

    assert answer.returncode == 255
    assert f"channel 0: open failed: connect failed: {said}" in answer.stderr
    assert passed_s(lab, started) == after_s


def test_guest_that_is_off_or_in_another_vlan_is_not_reached(lab: Lab):
    lab.reset("unjoined")
    guest = f"ubuntu@{link_local(mac(lab, 100))}%vmbr0"
    lab.shell("pve3", f"qm stop 100 && qm set 100 --net0 virtio={mac(lab, 100)},bridge=vmbr0,tag=20")
    assert "Connection timed out" in jump(lab, guest).stderr

    lab.shell("pve3", "qm start 100")
    lab.wait_until(lambda: lab.look(lambda world: world.guests.obeys_acpi(world.vms[100])))
    assert "Connection timed out" in jump(lab, guest).stderr


def test_connection_to_a_booting_guest_is_retried_until_it_is_up(lab: Lab):
    lab.reset("unjoined")
    lab.shell("pve3", "qm stop 100 && qm start 100")

    assert "Connection refused" in jump(lab, f"ubuntu@{link_local(mac(lab, 100))}%vmbr0").stderr
    lab.wait_until(lambda: lab.look(lambda world: world.guests.obeys_acpi(world.vms[100])))
    assert jump(lab, f"ubuntu@{link_local(mac(lab, 100))}%vmbr0").stdout == "k3s-vm-pve3\n"


@pytest.mark.parametrize(
    ("fault", "said"),
    [("no-ipv6", "connect failed: open failed"), ("no-forwarding", "administratively prohibited: open failed")],
)
def test_node_without_ipv6_or_forwarding_cannot_reach_guests(lab: Lab, fault, said):
    lab.reset("unjoined")
    guest = f"ubuntu@{link_local(mac(lab, 100))}%vmbr0"
    lab.fault(fault, node="pve1")

    assert f"open failed: {said}" in jump(lab, guest).stderr
    assert jump(lab, guest, node="pve2").returncode == 0
    lab.clear_faults()
    assert jump(lab, guest).returncode == 0


def test_forwarding_adds_the_target_to_the_neighbour_table(lab: Lab):
    lab.reset("unjoined")
    guest = link_local(mac(lab, 100))
    assert guest not in lab.shell("pve1", "ip neigh")

    jump(lab, f"ubuntu@{guest}%vmbr0")

    assert f"{guest} dev vmbr0 lladdr {mac(lab, 100)} REACHABLE" in lab.shell("pve1", "ip neigh")

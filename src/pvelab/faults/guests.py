"""Faults of individual guests and k3s servers, which are selected by VM name or by external host name."""

from __future__ import annotations

import ipaddress
import re
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, Literal

from pvelab.catalogue import Catalogue, UnknownChoice
from pvelab.downloads.server import RELEASES_FOLDER, Damage
from pvelab.faults import primitives
from pvelab.guest.defects import ALL, Defect, FirewallRule, Flapping
from pvelab.guest.guests import NotRunning
from pvelab.k3s.release import release_files
from pvelab.network.addresses import SOURCES_PORT
from pvelab.network.iproute import STATES, Neighbour
from pvelab.proxmox.formats import DNS_LABEL
from pvelab.shell.contents import Hole
from pvelab.spec import GIB, K3S_RELEASES

if TYPE_CHECKING:
    from pvelab.guest.machine import GuestMachine
    from pvelab.proxmox.state import Vm
    from pvelab.site import Site

FAULTS = Catalogue("fault")
LEFT_BYTES = 40 << 20
"""What a full disk of a guest has left: too little for k3s to unpack itself."""
POD_DATA = "/var/lib/rancher/k3s/storage/pvc-7d1f5b60_default_data/data"
CLOUD_INIT = ("error", "degraded", "hang")
DAMAGES = {"truncated": Damage.TRUNCATED, "wrong-checksum": Damage.WRONG_CONTENT, "missing": Damage.MISSING}
TROUBLES = {
    "memory-cgroup": Defect.NO_CGROUP,
    "containerd": Defect.CONTAINERD,
    "apparmor": Defect.APPARMOR,
    "no-registry": Defect.NO_IMAGES,
}


@dataclass(frozen=True, slots=True)
class Entry:
    """A line of a node's neighbour table, of one node or of all."""

    address: str
    mac: str = ""
    vm: str = ""
    state: str = "STALE"
    device: str = "vmbr0"
    node: str = ALL


def check_machine(site: Site, machine: str) -> None:
    """Raise UnknownChoice unless the machine exists or could be created."""
    known = [*site.k3s_machines, *site.guests.outsiders, *(f"k3s-vm-{node.name}" for node in site.spec.nodes)]
    vms = [vm.name for vm in site.world.vms.values()]
    if machine not in (ALL, *known, *vms):
        raise UnknownChoice(f"no machine {machine!r}; there are or may be: {', '.join(dict.fromkeys([*known, *vms]))}")


def _running(site: Site, machine: str) -> GuestMachine:
    """Raises UnknownChoice for a machine that is not on."""
    check_machine(site, machine)
    try:
        return site.guest(machine)
    except (KeyError, NotRunning):
        raise UnknownChoice(f"{machine} is not on: name a machine that the seed has started") from None


def _running_vm(site: Site, machine: str) -> Vm:
    """Raises UnknownChoice unless the machine is a VM that is on."""
    check_machine(site, machine)
    vm = next((vm for vm in site.world.vms.values() if vm.name == machine and site.guests.machine_if_on(vm)), None)
    if vm is None:
        raise UnknownChoice(f"{machine} is not on")
    return vm


def _check_address(option: str, text: str) -> None:
    try:
        ipaddress.ip_address(text)
    except ValueError:
        raise UnknownChoice(f"{option}={text}: give an IP address") from None


def _plant(site: Site, machine: str, defect: Defect, how: object = True) -> None:
    check_machine(site, machine)
    site.repairs.append(site.guests.defects.plant(machine, defect, how))


@FAULTS.add("boot-race")
def boot_race(site: Site, machine: str = ALL, other_wins: str = "boot") -> None:
    """A VM with a second OS disk takes these file systems from it when it boots: root, boot, both or none.

    Without this fault, it takes its root from there.
    """
    mount_points = {"root": ("/",), "boot": ("/boot",), "both": ("/", "/boot"), "none": ()}
    if other_wins not in mount_points:
        raise UnknownChoice(f"other_wins={other_wins}: give {', '.join(mount_points)}")
    _plant(site, machine, Defect.BOOT_RACE, mount_points[other_wins])


@FAULTS.add("guest-ssh")
async def guest_ssh(site: Site, machine: str = ALL, mode: Literal["refused", "hang"] = "refused") -> None:
    """Nothing listens on the SSH port of a guest or k3s server, even after a reboot. Its guest agent responds."""
    if mode not in ("refused", "hang"):
        raise UnknownChoice(f"mode={mode}: give refused or hang")
    site.repairs.append(partial(_update_ssh_listener, site, machine))
    _plant(site, machine, Defect.SSH, mode)
    await _update_ssh_listener(site, machine)


async def _update_ssh_listener(site: Site, machine: str) -> None:
    site.guests.update_ssh_listener(machine)
    await site.guests.settled()


@FAULTS.add("neighbour", Entry)
def neighbour(site: Site, plan: Entry) -> None:
    """The neighbour table of a node (ip neigh) has this entry for an address instead of the usual one.

    A REACHABLE entry is another machine, which responds to ping. Any other entry disappears once a machine responds.
    Without `mac`, the MAC address of `vm` is used.
    """
    if plan.state not in STATES:
        raise UnknownChoice(f"state={plan.state}: give {', '.join(STATES)}")
    _check_address("address", plan.address)
    if plan.node != ALL:
        site.spec.node(plan.node)
    mac = _running(site, plan.vm).hardware.nics[0].mac if plan.vm else plan.mac
    if plan.node == ALL and plan.state == "REACHABLE" and not plan.vm:  # the VMs see that machine too
        _plant(site, ALL, Defect.STRANGER, Neighbour(plan.address, "eth0", mac.lower(), plan.state))
    table = site.neighbourhood.planted
    for node in site.world.nodes.values():
        if plan.node in (ALL, node.hostname):
            table[node.hostname, plan.address] = Neighbour(plan.address, plan.device, mac.lower(), plan.state)
            site.repairs.append(partial(table.pop, (node.hostname, plan.address), None))


@FAULTS.add("unheard")
def unheard(site: Site, vm: str) -> None:
    """The VM is missing from every neighbour table, as after a boot. A node adds it again after pinging it."""
    check_machine(site, vm)
    with suppress(KeyError, NotRunning):
        nics = site.guest(vm).hardware.nics
        site.neighbourhood.forget({address for nic in nics for address in (nic.address, nic.link_local)})


@FAULTS.add("server-off")
def server_off(site: Site, machine: str) -> None:
    """An external k3s server is powered off until the fault is cleared."""
    if machine not in site.guests.outsiders:
        raise UnknownChoice(f"no k3s server {machine!r} outside, only: {', '.join(site.guests.outsiders)}")
    site.guests.existing_off(machine)
    site.repairs.append(partial(site.guests.existing_on, machine))


@FAULTS.add("wall")
def wall(
    site: Site, machine: str = ALL, port: int = 6443, to: str = ALL, mode: Literal["drop", "reject"] = "drop"
) -> None:
    """A firewall drops or rejects connections from a guest to a port, at one address or at all.

    Port 6443 prevents joining, 2380 keeps a server out of etcd, and 8080 on the download server blocks downloads.
    """
    if mode not in ("drop", "reject"):
        raise UnknownChoice(f"mode={mode}: give drop or reject")
    if to != ALL:
        _check_address("to", to)
    _plant(site, machine, Defect.WALL, FirewallRule(to, port, mode == "drop"))


@FAULTS.add("vrrp-blocked")
def vrrp_blocked(site: Site, machine: str = ALL) -> None:
    """A firewall drops the VRRP advertisements that are sent to a guest, so its keepalived takes the virtual IP."""
    _plant(site, machine, Defect.NO_VRRP)


@FAULTS.add("clock-skew")
def clock_skew(site: Site, machine: str = ALL, seconds: float = -600.0) -> None:
    """The clock of a guest is not synchronized, and is ahead by `seconds` (behind if negative)."""
    _plant(site, machine, Defect.CLOCK, float(seconds))


@FAULTS.add("no-default-route")
def no_default_route(site: Site, machine: str = ALL) -> None:
    """A guest has no default route; k3s does not start without one."""
    _plant(site, machine, Defect.NO_ROUTE)


@FAULTS.add("dead-address")
def dead_address(site: Site, address: str = "192.0.2.1", machine: str = ALL) -> None:
    """No gateway or DNS server answers at this address."""
    _plant(site, machine, Defect.DEAD_ADDRESS, address)


@FAULTS.add("late-address")
def late_address(site: Site, machine: str = ALL, boots: int = 1) -> None:
    """For its first boots, an OS keeps a DHCP lease in place of its static address. Ubuntu 26.04 does so once."""
    _plant(site, machine, Defect.LATE_ADDRESS, boots)


@FAULTS.add("endless-lease")
def endless_lease(site: Site, machine: str = ALL) -> None:
    """The router gives leases without an end. Linux shows such an address like a static one, but not its route."""
    _plant(site, machine, Defect.ENDLESS_LEASE)


@FAULTS.add("blocked-disks")
def blocked_disks(site: Site, machine: str) -> None:
    """The disks of a running machine block until its next boot. Logins work, but sudo and k3s hang."""
    guest = _running(site, machine)
    guest.block_disks()
    site.repairs.append(guest.release_disks)


@FAULTS.add("frozen")
def frozen(site: Site, machine: str) -> None:
    """Like blocked-disks, because a backup never thawed the file systems. The agent only pings, reports and thaws."""
    blocked_disks(site, machine)
    _running(site, machine).is_frozen = True


@FAULTS.add("blocked-qemu")
async def blocked_qemu(site: Site, machine: str) -> None:
    """The storage of a running VM stalls and blocks QEMU itself, so the guest looks dead until the fault is cleared."""
    site.repairs.append(site.guests.block_qemu(_running_vm(site, machine)))
    await site.guests.settled()


@FAULTS.add("panic")
async def panic(site: Site, machine: str) -> None:
    """The kernel of a running VM panics. It sends, reads and writes nothing until the VM is restarted."""
    site.guests.panic(_running_vm(site, machine))
    await site.guests.settled()


@FAULTS.add("starved")
async def starved(site: Site, machine: str, agent: Literal["silent", "answers"] = "silent") -> None:
    """A running VM is out of memory until it is restarted. Its ports accept connections, but nothing replies."""
    if agent not in ("silent", "answers"):
        raise UnknownChoice(f"agent={agent}: give silent or answers")
    site.guests.starve(_running_vm(site, machine), spares_agent=agent == "answers")
    await site.guests.settled()


@FAULTS.add("read-only-disk")
def read_only_disk(site: Site, machine: str, path: str = "/var/lib/rancher") -> None:
    """The file system that holds `path` on a running machine refuses to write files until its next boot."""
    files, _ = _running(site, machine).files.holder(path)
    files.is_read_only = True
    site.repairs.append(partial(setattr, files, "is_read_only", False))


@FAULTS.add("slow-boot")
def slow_boot(site: Site, machine: str = ALL, seconds: float = 480.0) -> None:
    """Guests that boot from now on first work on their disks for `seconds`, as in a file system check."""
    _plant(site, machine, Defect.SLOW_BOOT, float(seconds))


@FAULTS.add("emergency-mode")
def emergency_mode(site: Site, machine: str = ALL) -> None:
    """Guests that boot from now on end in an emergency shell. They have no network, and write only their log."""
    _plant(site, machine, Defect.EMERGENCY_MODE)


@FAULTS.add("sudo-password")
def sudo_password(site: Site, machine: str) -> None:
    """sudo asks for a password on a running machine."""
    accounts = [account for account in _running(site, machine).accounts.values() if account.sudo]
    for account in accounts:
        account.sudo = False
        site.repairs.append(partial(setattr, account, "sudo", True))


@FAULTS.add("guest-disk-full")
def guest_disk_full(site: Site, machine: str, left: int = LEFT_BYTES) -> None:
    """The file systems of a running machine have only the given number of bytes free."""
    primitives.fill_files(site, _running(site, machine).files, left)


@FAULTS.add("slow-disk")
def slow_disk(site: Site, machine: str = ALL, mb_per_s: float = 1.0) -> None:
    """cp and rsync in a guest copy `mb_per_s` MB per second instead of 100."""
    if not float(mb_per_s) > 0:
        raise UnknownChoice(f"mb_per_s={mb_per_s}: give more than 0")
    _plant(site, machine, Defect.SLOW_DISK, float(mb_per_s) * 1e6)


@FAULTS.add("pod-data")
def pod_data(site: Site, machine: str, gib: float = 5.0) -> None:
    """A pod's local volume on a running machine grows by `gib` GiB, until the emulator is reset."""
    size_bytes = int(float(gib) * GIB)
    try:
        _running(site, machine).files.provide(POD_DATA, Hole(size_bytes, size_bytes))
    except OSError as failed:
        raise UnknownChoice(f"gib={gib}: {failed.strerror} on {machine}") from None


@FAULTS.add("k3s-trouble")
def k3s_trouble(
    site: Site, kind: Literal["memory-cgroup", "containerd", "apparmor", "no-registry"], machine: str = ALL
) -> None:
    """k3s finds a problem with its machine at its next start.

    With memory-cgroup or containerd, k3s exits. With apparmor (no apparmor_parser) or no-registry, the node is Ready
    but no container starts.
    """
    if kind not in TROUBLES:
        raise UnknownChoice(f"kind={kind}: give {', '.join(TROUBLES)}")
    _plant(site, machine, TROUBLES[kind])


@FAULTS.add("k3s-fails-to-stop")
def k3s_fails_to_stop(site: Site, machine: str) -> None:
    """k3s on a running machine exits with 1 when it is stopped, as some releases do, which leaves its unit failed."""
    for unit in _running(site, machine).systemd.units.values():
        if unit.name.startswith("k3s"):
            unit.fails_to_stop = True
            site.repairs.append(partial(setattr, unit, "fails_to_stop", False))


@FAULTS.add("bad-release")
def bad_release(site: Site, version: str, machine: str = ALL) -> None:
    """A k3s release, such as v1.33.10+k3s1, fails to start because it no longer supports a configured setting."""
    if version not in K3S_RELEASES:
        raise UnknownChoice(f"version={version}: give {', '.join(K3S_RELEASES)}")
    _plant(site, machine, Defect.BAD_RELEASE, version)


@FAULTS.add("node-flaps")
def node_flaps(site: Site, machine: str = ALL, after: float = 10.0, seconds: float = 60.0) -> None:
    """A k3s node that starts from now on becomes Ready, turns NotReady after `after` seconds, and then recovers."""
    _plant(site, machine, Defect.FLAPS, Flapping(float(after), float(seconds)))


@FAULTS.add("slow-k3s")
def slow_k3s(site: Site, machine: str = ALL, seconds: float = 1500.0) -> None:
    """The first start of k3s takes `seconds`, as on a small machine. At times it logs nothing for minutes."""
    _plant(site, machine, Defect.SLOW, float(seconds))


@FAULTS.add("cloud-init")
def cloud_init(site: Site, how: Literal["error", "degraded", "hang"], machine: str = ALL) -> None:
    """In guests that boot from now on, cloud-init fails (exit code 1), is degraded (2), or never finishes."""
    if how not in CLOUD_INIT:
        raise UnknownChoice(f"how={how}: give {', '.join(CLOUD_INIT)}")
    _plant(site, machine, Defect.CLOUD_INIT, how)


@FAULTS.add("apt-lock")
def apt_lock(site: Site, machine: str = ALL, seconds: float = 0.0) -> None:
    """Another process holds the dpkg lock in a guest for `seconds` after boot (0: until the fault is cleared).

    apt-get waits or fails, and cloud-init does not install its packages.
    """
    _plant(site, machine, Defect.APT_LOCK, float(seconds))


@FAULTS.add("apt-lists-lock")
def apt_lists_lock(site: Site, machine: str = ALL, seconds: float = 0.0) -> None:
    """Another process updates the package lists in a guest for `seconds` after boot (0: until the fault is cleared).

    `apt-get update` fails at once, whatever its lock timeout.
    """
    _plant(site, machine, Defect.APT_LISTS_LOCK, float(seconds))


@FAULTS.add("lean-image")
def lean_image(site: Site) -> None:
    """An OS that is installed from now on lacks rsync and cron, as one from Debian's cloud image does."""
    _plant(site, ALL, Defect.LEAN_IMAGE)


@FAULTS.add("no-internet")
def no_internet(site: Site, machine: str = ALL) -> None:
    """A guest can reach only the local network, so it gets no packages, downloads or container images."""
    _plant(site, machine, Defect.OFFLINE)
    _plant(site, machine, Defect.NO_IMAGES)
    _plant(site, machine, Defect.WALL, FirewallRule(site.network.sources, SOURCES_PORT, is_silent=True))


@FAULTS.add("guest-hostname")
def guest_hostname(site: Site, machine: str, name: str = "ubuntu") -> None:
    """A guest that boots from now on gets this host name, regardless of its cloud-init data."""
    if not re.fullmatch(DNS_LABEL, name):
        raise UnknownChoice(f"name={name}: give a host name")
    _plant(site, machine, Defect.HOSTNAME, name)


@FAULTS.add("new-address")
async def new_address(site: Site, machine: str) -> None:
    """A running machine reboots and gets a different address from DHCP, until the emulator is reset."""
    check_machine(site, machine)
    if machine in site.guests.outsiders:
        site.guests.move_outsider(machine, site.network.moved(site.spec.k3s_servers.index(machine) + 1))
    else:
        site.guests.reboot_elsewhere(_running_vm(site, machine))
    await site.guests.settled()


@FAULTS.add("k3s-download")
def k3s_download(site: Site, how: Literal["truncated", "wrong-checksum", "missing"], file: str = "k3s") -> None:
    """The release server sends a truncated file, the wrong file, or 404 for the k3s binary or the image archive."""
    if how not in DAMAGES:
        raise UnknownChoice(f"how={how}: give {', '.join(DAMAGES)}")
    if file not in release_files(K3S_RELEASES[0]):
        raise UnknownChoice(f"file={file}: give {', '.join(release_files(K3S_RELEASES[0]))}")
    for version in K3S_RELEASES:
        site.sources.damaged[f"{RELEASES_FOLDER}/{version}/{file}"] = DAMAGES[how]
    site.repairs.append(site.sources.damaged.clear)

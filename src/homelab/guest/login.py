"""Logs in to VMs over SSH: finds their addresses, and checks their host keys."""

from __future__ import annotations

import logging
import shlex
import threading
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import NewType

from homelab.clients.proxmox.client import Proxmox
from homelab.clients.proxmox.queries import LIST_INTERFACES, interfaces_in
from homelab.clients.ssh.connect import NoAnswer
from homelab.clients.ssh.host_keys import HostKey, KeyRefused, LearnOnce, LoginRefused, PinnedKey, host_name
from homelab.clients.ssh.shell import Shell
from homelab.compat import DeprecatedGuestsMethods
from homelab.context import Context
from homelab.context.lifecycle import state_root
from homelab.errors import (
    FORBIDDEN,
    ChangedIdentity,
    HomelabError,
    Misunderstood,
    NodeFailed,
    Problem,
    Refused,
    TimedOut,
    Undecided,
    Unreachable,
)
from homelab.guest.address import address_of, link_local_address, net0_mac
from homelab.guest.qemu_agent import does_agent_answer, lacks_agent
from homelab.model import MEMBER_TAGS, TAG_UNFINISHED, NotedKey, VmConfig, VmFacts
from homelab.model.settings import NodeConfig
from homelab.planning import vm_spec
from homelab.planning.data_disk import drive_of
from homelab.runtime.clock import Pace, Wait, wait_for
from homelab.runtime.invocation import command
from homelab.state import vm_notes
from homelab.state.legacy import host_keys
from homelab.state.trust_store import GuestKeys, TrustStore

logger = logging.getLogger(__name__)

HOST_KEY = "/etc/ssh/ssh_host_ed25519_key.pub"
INSTALL_AGENT = "install and start qemu-guest-agent in the VM"
NO_ADDRESS = "it has no address"
NO_WAY = "is there a way from this machine to its network (VLAN, guest Wi-Fi, VPN)? else "
NEW_KEY = "~/.ssh/id_ed25519.pub"
"""Where ssh-keygen puts a new public key."""
MIN_TIMEOUT_S = 15
BOOT_PACE = Pace(first_s=1, longest_s=5)
BOOTING_S = 900
"""A VM that has been up for less than this may still be in its first boot, on a slow disk."""
CONNECTION_ERRORS = (Unreachable, Undecided, TimedOut)
"""Expected while a VM boots: the connection is tried again."""


class UnknownKey(NodeFailed):
    """Neither this machine nor the VM's notes have its SSH host key."""


class Hanging(NodeFailed):
    """The VM runs, and neither its SSH nor its guest agent answers."""


def is_new(vm: VmFacts) -> bool:
    """Has homelab never logged in to the VM's system, from any machine? Then it may show any host key."""
    record = vm_notes.read(vm.config)
    if record.rebuild:
        return TAG_UNFINISHED in record.tags and not record.host_key
    return not MEMBER_TAGS & record.tags and (record.is_key_unseen or host_keys.is_key_unseen(record))


InstallPackage = Callable[[str], object]
"""Installs a package in a VM, with those of CLOUD_PACKAGES, as far as they can be had."""


MountedShell = NewType("MountedShell", Shell)
"""A shell on a VM that has its data disk mounted, if it has one. Only `DataDisks.ensure_mounted` returns one."""

EnsureMounted = Callable[[NodeConfig, VmFacts], MountedShell]


class Guests(DeprecatedGuestsMethods):
    """Connects to VMs over SSH and keeps track of their host keys. Never changes anything inside a VM."""

    def __init__(self, context: Context) -> None:
        self._context = context
        self.pve = context.pve
        self.config = context.config
        self.shells = context.shells
        self.clock = context.clock
        self.say = context.report.progress
        self.note = context.report.note
        self.keys = GuestKeys(context.folder, context.is_dry_run)
        self.hanging: dict[str, Hanging] = {}
        """The VMs that gave no sign of life at the last attempt to log in, by system UUID."""
        self._shells: dict[str, MountedShell] = {}
        self._noted: dict[str, str] = {}
        self._trust_store = TrustStore(state_root() / "trust")
        self._trust_lock = threading.Lock()

    def connect(self, node: NodeConfig, vm: VmFacts) -> Shell:
        """Wait until the VM answers over SSH, check its host key, and return a new shell. Raises HomelabError.

        This has no side effects: it stores nothing and does not mount the data disk. Use `DataDisks.ensure_mounted`
        for work on k3s.
        """
        return self._connect(node, vm, MIN_TIMEOUT_S, stores_key=False)

    def connect_and_remember(self, node: NodeConfig, vm: VmFacts, least_s: float) -> Shell:
        """Like `connect`, but store the host key on this machine and in the VM's notes, and update `hanging`."""
        self.hanging.pop(vm.config.uuid, None)
        try:
            return self._connect(node, vm, least_s, stores_key=not self._context.is_dry_run)
        except Hanging as error:
            self.hanging[vm.config.uuid] = error
            raise

    def _connect(self, node: NodeConfig, vm: VmFacts, least_s: float, *, stores_key: bool) -> Shell:
        """Find the VM's address and log in. The time limit counts from the VM's start, and is at least `least_s`.

        A static address is used if there is one. Otherwise the guest agent is asked, or the VM itself at its link-local
        address, through its Proxmox node.
        """
        self.say(f"{vm.config.name}: waiting for the VM to answer over SSH")
        timeout_s = max(self.config.guest.start_timeout_s - vm.status.uptime_s, least_s)
        address = vm_spec.own_address(node, vm.config) or self._address(node, vm, timeout_s, stores_key=stores_key)
        trust = self._trust(vm, address, timeout_s, stores_key=stores_key)
        shell = self._shell_at(vm, address, trust)

        failure: HomelabError | None = None

        def is_connected() -> bool:
            nonlocal failure
            try:
                self._ask_address(vm, shell, trust, stores_key=stores_key)
            except ChangedIdentity:
                raise
            except CONNECTION_ERRORS as error:
                failure = failure if isinstance(failure, LoginRefused) else error  # sshd soon cuts who fails often
                return False
            return True

        try:
            wait_for(is_connected, bool, Wait("SSH does not answer", timeout_s, self.clock), lambda _: failure)
        except TimedOut as error:
            if isinstance(failure, LoginRefused):
                raise _not_let_in(self.pve, vm, failure) from error
            hint = NO_WAY if isinstance(failure, NoAnswer) else ""
            raise self._not_responding(vm, f"{error.what}, {error.why}", hint) from error
        return shell

    def follow_host_key(self, vm: VmFacts, shell: Shell) -> Shell:
        """Store the host key that the VM has now, and return a shell that expects it.

        A new OS gets the host key of the previous one when its data disk is mounted.
        """
        key = HostKey.parse(shell.run(["cat", HOST_KEY]).stdout)
        self.keys.keep(vm_notes.read(vm.config).system_id, str(key))
        self._note_key(vm, key)
        return self.shells.guest(shell.machine.host, self.config.ssh.guest_port, self._user(vm), PinnedKey((key,)))

    def session(self, vm: VmFacts) -> MountedShell | None:
        """Return the shell that this run keeps open on the VM's current OS, if there is one."""
        return self._shells.get(vm_notes.read(vm.config).system_id)

    def keep_session(self, vm: VmFacts, shell: MountedShell) -> None:
        self._shells[vm_notes.read(vm.config).system_id] = shell

    def drop_session(self, vm: VmFacts) -> None:
        self._shells.pop(vm_notes.read(vm.config).system_id, None)

    def keep_for_disk(self, config: VmConfig) -> None:
        """Store the host key under the name that the system has once the VM has another one too."""
        record = vm_notes.read(config)
        self.keys.keep(record.disk_id, self.keys.recall(record.system_id))

    def log_out(self, vm: VmFacts) -> None:
        """Have the next login be a new one, whichever system the VM has then: that may need its data disk mounted."""
        for system in [one for one in list(self._shells) if one.partition(" ")[0] == vm.config.uuid]:
            del self._shells[system]

    def forgetting_key(self, vm: VmFacts) -> str:
        """The command with which a person's ssh forgets the host key that the VM had before; empty without a login."""
        shell = self.session(vm)
        host = host_name(shell.machine.host, self.config.ssh.guest_port) if shell else ""
        return f"ssh-keygen -R {shlex.quote(host)}" if host else ""

    def forget(self, vm: VmFacts) -> None:
        """Forget the host key of the system on this disk: Proxmox gives the names of deleted disks again."""
        self.drop_session(vm)
        self.keys.keep(vm_notes.read(vm.config).system_id, "")

    def trust_by_address(self, vm: VmFacts, addresses: Sequence[str] = ()) -> None:
        """Store the VM's host key under its address too, as for the servers listed in K3S_EXISTING_NODE_IP.

        `addresses` are those of its Node, needed if this run has not logged in: an earlier one was interrupted then.
        """
        system = vm_notes.read(vm.config).system_id
        shell = self._shells.get(system)
        key = self.keys.recall(system) or (vm_notes.read(vm.config).host_key if shell else "")
        if not key:
            return
        for host in [shell.machine.host] if shell else addresses:
            with self._trust_lock, suppress(HomelabError):
                self._trust_store.keep_host_key(host_name(host, self.config.ssh.guest_port), key)

    def _address(self, node: NodeConfig, vm: VmFacts, timeout_s: float, *, stores_key: bool) -> str:
        """The address of a VM that uses DHCP, from its guest agent or from the VM itself through its Proxmox node."""
        sources: list[Callable[[], str]] = [
            lambda: address_of(self.pve.agent_interfaces(vm.node, vm.vmid), net0_mac(vm.config))
        ]
        jump_error: HomelabError | None = None
        try:
            shell, trust = self._shell_through_node(vm)
            sources.append(lambda: self._ask_address(vm, shell, trust, stores_key=stores_key))
        except ChangedIdentity:
            raise
        except HomelabError as error:
            jump_error = error
            booting_s = max(self.config.guest.start_timeout_s - vm.status.uptime_s, 0)
            timeout_s = timeout_s if isinstance(error, UnknownKey) else booting_s  # before it is said to hang
            if booting_s:
                self.note(f"{vm.config.name}: waiting for its guest agent to tell its address, since {error}")

        refused: LoginRefused | None = None

        def look() -> tuple[str, str]:
            """The address, or an empty text and the reasons why there is none yet."""
            nonlocal refused
            reasons: list[str] = []
            for source in sources:
                try:
                    if address := source():
                        return address, ""
                    refused = None if source is sources[-1] else refused
                    reasons.append(NO_ADDRESS)
                except ChangedIdentity:
                    raise
                except HomelabError as error:
                    refused = error if isinstance(error, LoginRefused) else refused
                    reasons.append(str(error))
            return "", "; ".join(reasons)

        try:
            wait = Wait("its address is unknown", timeout_s, self.clock, pace=BOOT_PACE)
            return wait_for(look, lambda seen: bool(seen[0]), wait, lambda seen: seen[1])[0]
        except TimedOut as error:
            if refused:
                raise _not_let_in(self.pve, vm, refused) from error
            if jump_error is None:
                hint = (
                    f"is there a DHCP server on {', '.join(node.bridges)}? else set {node.key('CLOUD_IP_CONFIG')} to "
                    f"an address of its own, or {node.key('NETWORK_IFACES')} to the VNet of a VLAN, and make it anew; "
                )
                why = f"{error.what}, {error.why}"
                if NO_ADDRESS in why:
                    raise NodeFailed(*_no_response(vm, why, hint)) from error
                raise self._not_responding(vm, why) from error
            if isinstance(jump_error, UnknownKey):
                self._require_sign_of_life(vm, link_local_address(vm.config))
            raise NodeFailed(
                f"{vm.title}: its address cannot be found",
                f"the VM gets it by DHCP, no guest agent tells it, and {jump_error}",
                f"{jump_error.cure}; or set {node.key('CLOUD_IP_CONFIG')} to a static address, and make it anew: "
                + command(f"--replace {vm.config.name}"),
            ) from error

    def _shell_through_node(self, vm: VmFacts) -> tuple[Shell, PinnedKey | LearnOnce]:
        """A shell on the VM with its Proxmox node as jump host, and the host key to accept there.

        Raises HomelabError if the node is not in the VM's network, or if the host key is not known.
        """
        address = link_local_address(vm.config)
        if not address:
            card = vm.config.values.get("net0", "none")
            raise NodeFailed(f"{vm.node} is not in the network of the VM", f"net0: {card}", INSTALL_AGENT)
        trust = self._known_key(vm)
        if trust is None:
            cure = f"{host_keys.trusting_next_key(self.pve, vm)}{INSTALL_AGENT}"
            raise UnknownKey("this machine does not know its SSH host key yet", "", cure)
        return self._shell_at(vm, address, trust), trust

    def _shell_at(self, vm: VmFacts, address: str, trust: PinnedKey | LearnOnce) -> Shell:
        """Through the VM's node for a link-local address; raises HomelabError if that does not lead there."""
        bridge = address.partition("%")[2]
        node = self.pve.jump_host(vm.node, bridge) if bridge else None
        return self.shells.guest(address, self.config.ssh.guest_port, self._user(vm), trust, node)

    def _require_sign_of_life(self, vm: VmFacts, address: str) -> None:
        """For a VM whose host key is not known: raise NodeFailed if it does not show any. Nothing logs in."""
        try:
            shell = self._shell_at(vm, address, PinnedKey(()))
        except HomelabError:
            return
        try:
            shell.run(LIST_INTERFACES)
        except ChangedIdentity:
            return
        except CONNECTION_ERRORS as error:
            raise self._not_responding(vm, str(error), NO_WAY if isinstance(error, NoAnswer) else "") from error

    def _not_responding(self, vm: VmFacts, why: str, hint: str = "") -> NodeFailed:
        """The error for a VM whose SSH does not answer: Hanging, unless its guest agent does."""
        problem = _no_response(vm, why, hint)
        return NodeFailed(*problem) if does_agent_answer(self.pve, vm) else Hanging(*problem)

    def _user(self, vm: VmFacts) -> str:
        """The user that homelab made the VM with, whatever `.env` says by now."""
        wanted = self.config.guest.user
        return vm.config.values.get("ciuser", wanted) if vm.is_ours else wanted

    def _ask_address(self, vm: VmFacts, shell: Shell, trust: PinnedKey | LearnOnce, *, stores_key: bool) -> str:
        """Log in and read the address of net0; empty if it has none yet.

        With `stores_key`, the host key is stored here and in the VM's notes, which other machines read. Raises
        NodeFailed if a key that is seen for the first time comes from a machine without the VM's MAC address.
        """
        listed = shell.run(LIST_INTERFACES)
        if listed.exit_code:
            raise Undecided(f"SSH to {shell.where}", f"{LIST_INTERFACES[0]} answers: {listed.stderr.strip()}")
        interfaces = interfaces_in(listed.stdout)
        mac = net0_mac(vm.config)
        if isinstance(trust, PinnedKey):
            if stores_key and len(trust.keys) == 1:  # otherwise follow_host_key finds out which one it is
                self._note_key(vm, trust.keys[0])
        elif trust.learned and not self.keys.recall(vm_notes.read(vm.config).system_id):
            if all(one.mac != mac for one in interfaces):
                raise NodeFailed(
                    f"{vm.title}: another machine has its address",
                    f"the machine at {shell.where} has no network card {mac}",
                    "give the other machine another address, then run again; or set CLOUD_IP_CONFIG_n and make the VM "
                    f"anew: {command(f'--replace {vm.config.name}')}",
                )
            if stores_key:
                self._note_key(vm, trust.learned)
                self.keys.keep(vm_notes.read(vm.config).system_id, str(trust.learned))
            log = logger.info if shell.machine.jump else self.note
            log(f"learned the SSH host key of {vm.config.name} at {shell.where}: {trust.learned.fingerprint}")
        return address_of(interfaces, mac)

    def _note_key(self, vm: VmFacts, key: HostKey) -> None:
        """Write the host key into the VM's notes. Raises HomelabError if a new VM would go on to count as new."""
        record = vm_notes.read(vm.config)
        text = str(key)
        system = record.system_id
        is_noted = record.host_key == text
        if is_noted or self._noted.get(system) == text or not (vm.is_ours and system):
            return
        try:
            vm_notes.save(self.pve, vm, vm_notes.load(self.pve, vm)._replace(noted_key=NotedKey(system, text)))
        except HomelabError:
            if is_new(vm):
                raise
        self._noted[system] = text

    def _trust(self, vm: VmFacts, address: str, timeout_s: float, *, stores_key: bool) -> PinnedKey | LearnOnce:
        """The host key to accept: read through the guest agent, else the one stored by an earlier login, or any.

        Raises NodeFailed if there is neither.
        """
        known = self._known_key(vm)
        try:
            key = self._key_by_agent(vm, 0 if known else timeout_s)
        except TimedOut as error:
            if known is None:
                self._require_sign_of_life(vm, address)
                raise _unchecked(self.pve, vm, f"the guest agent does not give it: {error.why}") from error
            return known
        if stores_key:
            self.keys.keep(vm_notes.read(vm.config).system_id, str(key))
        return PinnedKey((key,))

    def _known_key(self, vm: VmFacts) -> PinnedKey | LearnOnce | None:
        """The host key that an earlier login has stored, here or in the VM's notes.

        If there is none, a new VM may show any key, which is stored then; None for any other VM.
        """
        record = vm_notes.read(vm.config)
        begun = record.rebuild if drive_of(vm.config) else None
        known = [self.keys.recall(record.system_id) or record.host_key]
        if known[0] and begun:  # an earlier run may have given it the keys of the system before
            known.append(self.keys.recall(f"{vm.config.uuid} on {begun.volume}") or begun.host_key)
        try:
            return PinnedKey(tuple(HostKey.parse(one) for one in known if one or not known[0]))
        except ValueError:
            return LearnOnce() if is_new(vm) else None

    def _key_by_agent(self, vm: VmFacts, timeout_s: float) -> HostKey:
        """Read the host key file through the guest agent. Raises TimedOut, at once if the token may not read files."""

        def look() -> HostKey | HomelabError:
            try:
                return HostKey.parse(self.pve.agent_file_read(vm.node, vm.vmid, HOST_KEY))
            except ValueError as error:
                return Misunderstood("host key", str(error))
            except ChangedIdentity:
                raise
            except HomelabError as error:
                return error

        seen = wait_for(
            look,
            lambda seen: isinstance(seen, HostKey) or (isinstance(seen, Refused) and seen.status == FORBIDDEN),
            Wait("the guest agent gives no host key", timeout_s, self.clock),
        )
        if isinstance(seen, HomelabError):
            raise TimedOut("the guest agent gives no host key", str(seen)) from seen
        return seen


def _unchecked(pve: Proxmox, vm: VmFacts, why: str) -> NodeFailed:
    return NodeFailed(
        f"{vm.title}: its SSH host key cannot be checked",
        why,
        f"{host_keys.trusting_next_key(pve, vm)}{INSTALL_AGENT}, and let the token read files through it "
        "(VM.GuestAgent.FileRead; before Proxmox VE 9: VM.Monitor)",
    )


def key_adding(pve: Proxmox, node: str, vmid: int, user: str, public_key: str) -> str:
    """The command line by which the guest agent lets a key log in; `public_key` is its file, quoted for a shell."""
    home = "/root" if user == "root" else f"/home/{user}"
    return f"{pve.login(node)} qm guest exec {vmid} --pass-stdin 1 -- tee -a {home}/.ssh/authorized_keys < {public_key}"


def command_to_add_key(pve: Proxmox, node: str, vmid: int, config: VmConfig, refused: KeyRefused) -> str:
    """The command that adds this machine's SSH key to those that a VM accepts.

    A cloud image has no password, so that ssh-copy-id cannot help; the guest agent can. The VM may have been made with
    another user, or by hand.
    """
    command = key_adding(pve, node, vmid, refused.user, refused.public_key or NEW_KEY)
    if not refused.public_key:
        command = f"if you have no key yet: ssh-keygen -t ed25519; then {command}"
    user = config.values.get("ciuser", "")
    if refused.user in ("root", user):
        return command
    own = f" ({user})" if user else ""
    return f"if the VM has no user {refused.user}, set CLOUD_USER to one that it has{own}; else: {command}"


def _not_let_in(pve: Proxmox, vm: VmFacts, refused: LoginRefused) -> NodeFailed:
    cure = refused.cure
    if isinstance(refused, KeyRefused) and lacks_agent(pve, vm):
        cure = (
            "set SSH_KEY_PATH to a key that it knows; or, from a machine that can log in, add this one's public key to "
            "~/.ssh/authorized_keys there"
        )
    elif isinstance(refused, KeyRefused):
        cure = command_to_add_key(pve, vm.node, vm.vmid, vm.config, refused)
    return NodeFailed(f"{vm.title} does not let this machine log in", refused.why, cure)


def _no_response(vm: VmFacts, why: str, hint: str) -> Problem:
    is_young = vm.status.uptime_s < BOOTING_S
    booting = "it may still be booting: the same command again in some minutes; if it stays so: " if is_young else ""
    return Problem(
        f"{vm.title} is running, not responding",
        why,
        f"{booting}{hint}look at its console: qm terminal {vm.vmid} on {vm.node}; to make it anew: "
        + command(f"--replace {vm.config.name}"),
    )

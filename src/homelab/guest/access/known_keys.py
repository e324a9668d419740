"""Knows which SSH host key a VM should have: from this machine's store, from its notes, or from its guest agent.

A key belongs to one OS of a VM, which a system ID names. That is the VM's UUID, or `UUID on VOLUME` with the OS disk.
"""

from collections.abc import Callable
from contextlib import suppress

from homelab.clients.ssh import checked
from homelab.clients.ssh.host_keys import HostKey, PinnedKey, TrustOnFirstUse
from homelab.clients.ssh.shell import Shell
from homelab.context import Context
from homelab.errors import FORBIDDEN, ChangedIdentity, Failed, HomelabError, Misunderstood, Refused, TimedOut, run_hint
from homelab.model import MEMBER_TAGS, TAG_UNFINISHED, RecordedHostKey, VmFacts
from homelab.planning.specification.data_disk import find_data_drive
from homelab.runtime.clock import Wait, wait_for
from homelab.state import vm_notes
from homelab.state.legacy import host_keys
from homelab.state.trust_store import GuestKeyStore

HOST_KEY_FILE = "/etc/ssh/ssh_host_ed25519_key.pub"

Verifier = PinnedKey | TrustOnFirstUse
"""Decides whether the host key that a machine presents is accepted."""


def is_first_login(vm: VmFacts) -> bool:
    """Check whether homelab has never logged in to the VM's OS from any machine. If so, any host key is accepted."""
    record = vm_notes.read(vm.config)
    if record.unfinished_rebuild:
        return TAG_UNFINISHED in record.tags and not record.host_key
    return not MEMBER_TAGS & record.tags and (record.is_key_unseen or host_keys.is_key_unseen(record))


def read_host_key(shell: Shell, vm: VmFacts) -> HostKey:
    """Return the host key that the VM has on its disk. Raises Failed."""
    what = f"cannot read the SSH host key of {vm.title}"
    cure = run_hint("To log in manually, run:", shell.ssh_command)
    result = checked.query(shell, ["cat", HOST_KEY_FILE], checked.refused(what, cure))
    try:
        return HostKey.parse(result.stdout)
    except ValueError as error:
        raise Misunderstood(what, f"{HOST_KEY_FILE} does not contain a key", cure) from error


class KnownKeys:
    """The host keys of VMs, as one run knows them. It never logs in."""

    def __init__(self, context: Context, store: GuestKeyStore) -> None:
        self._pve = context.pve
        self._clock = context.clock
        self._store = store
        self._recorded_keys: dict[str, str] = {}
        """The keys that this run has written to the VMs' notes, by system ID."""
        self._confirmed_keys: dict[str, str] = {}
        """The keys that guest agents have confirmed in logins that store nothing, by system ID."""

    def record_in_notes(self, vm: VmFacts, key: HostKey) -> None:
        """Write the host key to the VM's notes.

        Raises Failed if that fails and the VM would still count as new.
        """
        record = vm_notes.read(vm.config)
        text = str(key)
        system_id = record.os_id
        is_recorded = record.host_key == text or self._recorded_keys.get(system_id) == text
        if is_recorded or not (vm.is_ours and system_id):
            return

        try:
            vm_notes.save(
                self._pve, vm, vm_notes.load(self._pve, vm)._replace(noted_key=RecordedHostKey(system_id, text))
            )
        except Failed:
            if is_first_login(vm):
                raise
        self._recorded_keys[system_id] = text

    def confirm_noted_key(self, vm: VmFacts, timeout_s: float, *, stores_key: bool) -> None:
        """If the VM's notes have another key than this machine, wait for the guest agent to say which one is right.

        A restore on another machine gives the same UUID a new key. The notes alone never overrule the stored one.
        """
        record = vm_notes.read(vm.config)
        stored = self._load_key(record.os_id)
        if record.unfinished_rebuild or "" in (stored, record.host_key) or stored == record.host_key:
            return

        with suppress(TimedOut):
            key = str(self.read_via_agent(vm, timeout_s, lambda: None))
            if stores_key:
                self._store.keep(record.os_id, key)
            else:
                self._confirmed_keys[record.os_id] = key

    def forget_confirmed(self, system_id: str) -> None:
        """Forget what the guest agent has confirmed, before work that may change the host key."""
        self._confirmed_keys.pop(system_id, None)

    def _load_key(self, system_id: str) -> str:
        return self._confirmed_keys.get(system_id) or self._store.load(system_id)

    def find_verifier(self, vm: VmFacts) -> Verifier | None:
        """Return a verifier for the host key that an earlier login stored on this machine or in the VM's notes.

        If no key is stored, return one that trusts the first key for a new VM, and None for any other VM.
        """
        record = vm_notes.read(vm.config)
        rebuild = record.unfinished_rebuild if find_data_drive(vm.config) else None
        current_key = self._load_key(record.os_id) or record.host_key or record.key_of_renamed_disk
        previous_key = ""
        if current_key and rebuild:  # an earlier run may have restored the host keys of the previous OS
            previous_key = self._store.load(f"{vm.config.uuid} on {rebuild.old_volume}") or rebuild.host_key
        keys = [current_key, previous_key] if previous_key else [current_key]

        try:
            return PinnedKey(tuple(HostKey.parse(key) for key in keys))
        except ValueError:  # no key is stored, or it is damaged
            return TrustOnFirstUse() if is_first_login(vm) else None

    def read_via_agent(self, vm: VmFacts, timeout_s: float, fallback: Callable[[], HostKey | None]) -> HostKey:
        """Read the host key through the guest agent, and call `fallback` whenever the agent does not answer.

        Raises TimedOut, immediately if the token may not read files.
        """

        def poll() -> HostKey | HomelabError:
            try:
                return HostKey.parse(self._pve.agent_file_read(vm.node, vm.vmid, HOST_KEY_FILE))
            except ValueError as error:
                return Misunderstood("cannot parse the host key", str(error))
            except ChangedIdentity:
                raise
            except Failed as error:
                return fallback() or error

        result = wait_for(
            poll,
            lambda result: isinstance(result, HostKey) or (isinstance(result, Refused) and result.status == FORBIDDEN),
            Wait(
                "the guest agent did not return a host key", timeout_s, self._clock, step="waiting for the guest agent"
            ),
        )
        if isinstance(result, HomelabError):
            raise TimedOut("the guest agent did not return a host key", str(result)) from result
        return result

"""Turns error messages of Proxmox into errors that say what to do; the same for API and SSH."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence

from homelab.errors import HomelabError, NotThere, Refused
from homelab.model.settings import ApiToken

NOT_THERE = re.compile(
    r"Configuration file '[^']*' does not exist"
    r"|unable to find configuration file for VM \d+"
    r"|^no such task$"
)
PERMISSION = re.compile(r"Permission check failed(?: \((?P<path>/[^,)]*), (?P<privileges>[\w.|]+)[^)]*\))?")

SECRET = re.compile(r"[0-9a-f]{8}(?:-[0-9a-f]{4}){3}-[0-9a-f]{12}")
"""The secret of an API token, as Proxmox makes it."""
EXAMPLE_SECRET = "01234567-89ab-cdef-0123-456789abcdef"

RECIPE = "A token with few rights"
"""The section of RUNBOOK.md on creating a token with only the necessary privileges."""
STALE = r"checksum mismatch \(file change by other user\?\)"
LOCKED = r"VM is locked \(([\w-]+)\)"
LOCK_TIMEOUT = re.compile(
    r"^(?!unable to create).*can't lock file '/var/lock/qemu-server/[^']+' - got timeout", re.DOTALL
)
QEMU_FAILED = "QEMU exited with code"
QEMU_SAYS = re.compile(r"(?:kvm|qemu[\w-]*): ")
NO_CLUSTER_FILES = r"ipcc_send_rec|Connection refused.*pve-cluster|[Uu]nable to load access control"
UNKNOWN_STORAGE = r"storage '([^']+)' does not exist"
CURES: tuple[tuple[str, str], ...] = (
    (LOCKED, "wait until that {0} is over; if nothing runs any more: qm unlock VMID on the node"),
    (
        r"can't lock file '/var/lock/qemu-server/lock-(\d+)\.conf'",
        "something else is working on VM {0}: see its tasks in Proxmox, and run again when they have ended",
    ),
    (
        r"bridge '([^']+)' does not exist",
        "make {0} on the node, or set NETWORK_IFACES_n, and for this VM its network card, to a bridge that it has",
    ),
    (
        UNKNOWN_STORAGE,
        "in place of {0}, name a storage that `pvesm status` lists: in STORAGE_n and IMG_STORAGE_n, and in the disks "
        "that `qm config VMID` shows",
    ),
    (r"non-replicatable volume", "set IMG_STORAGE_n to a ZFS storage, or end the VM's replication: see pvesr list"),
    (r"storage '([^']+)' does not support '(\w+)' content", "pvesm set {0} --content with {1} added to its list"),
    (r"storage '([^']+)' is disabled", "pvesm set {0} --disable 0"),
    (r"storage '([^']+)' is not available on node '([^']+)'", "pvesm set {0} --nodes with {1} added to its list"),
    (r"storage '([^']+)' is not online", "switch on the server of {0}, then run again"),
    (r"storage '([^']+)' - directory is expected to be a mount point", "mount {0} on the node, then run again"),
    (r"protection mode enabled", "qm set VMID --protection 0, if the VM may really go"),
    (
        r"no quorum|not ready - no quorum",
        "switch the other nodes on until `pvecm status` says Quorate: Yes; if all of them are off, and stay off: "
        "pvecm expected 1",
    ),
    (NO_CLUSTER_FILES, "systemctl restart pve-cluster"),
    (r"Only root can pass arbitrary filesystem paths", "needs SSH as root to the node: set SSH_USER and SSH_KEY_PATH"),
    (
        r"volume '([^']+)' does not exist",
        "restore {0}, or remove that disk from the VM; qm config VMID shows which one it is",
    ),
    (r"is running - destroy failed", "qm stop VMID on the node first"),
    (r"(?:VM|CT) (\d+) already exists", "{0} is taken: set VMID_n to a free one, or leave it out"),
    (r"hostname lookup '([^']+)' failed", "use the node's own name from `pvecm nodes` in NODE_n"),
    (STALE, "somebody else changed the VM meanwhile: run again"),
    (
        r"No space left on device|not enough (?:free )?space|out of space|space in thin pool \S+ reached threshold",
        "free space on that storage, or choose another",
    ),
    (r"MAX (\d+) vcpus allowed", "qm set VMID --cores {0} on the node"),
    (r"maxcpus must be equal to or greater than smp", "qm set VMID --delete vcpus on the node"),
    (r"requires KVM", "switch virtualisation on in the node's BIOS, or set VM_CPU_TYPE"),
    (r"KVM virtualisation configured, but not available", "switch virtualisation on in the node's BIOS"),
    (
        r"host doesn't support requested feature",
        "set VM_CPU_TYPE=host; for this VM: qm set VMID --cpu host",
    ),
    (
        r"cannot set up guest memory",
        "free memory on the node, or set VM_MEMORY_n to less; for this VM: qm set VMID --memory MIB",
    ),
    (r"No QEMU guest agent configured", "qm set VMID --agent 1, then stop and start the VM"),
    (r"QEMU guest agent is not running", "in the guest: apt install qemu-guest-agent"),
)


IMPATIENT = r"got timeout|timeout waiting on systemd|no zvol device link"
OUTSIDE_VM = (
    r"storage '[^']+' (?:does not exist|is (?:not online|not available|disabled))|expected to be a mount point",
    r"volume '[^']+' does not exist|no such (?:logical )?volume|No such file or directory|Input/output error",
    r"No space left|not enough (?:free )?space|out of space|[Rr]ead-only file system",
    r"bridge '[^']+' does not exist|could not configure /dev/net/tun",
    r"Cannot allocate memory|cannot set up guest memory|hugepages",
    r"[Rr]equires KVM|KVM virtualisation configured|KVM kernel module|/dev/kvm|failed to initialize kvm",
    r"org\.freedesktop|system_bus_socket|systemd",
    rf"{NO_CLUSTER_FILES}|no quorum|can't lock file|VM is locked|already running",
    r"received interrupt|interrupted by signal|unexpected status|unable to read tail",
)
"""Why a VM that is well may not start: a storage, bridge or service of its host is away, memory is short, or somebody
else works on the VM."""


LOOK_THERE = "the node's own log may say more: journalctl -n 50 on the node"


def cure_for(text: str, token: str = "") -> str:
    """What to do about an error message of Proxmox; empty if nothing is known. `token` is USER!ID of who asked."""
    if denied := PERMISSION.search(text):
        return _grant(denied, token)
    for pattern, cure in CURES:
        found = re.search(pattern, text)
        if found:
            return cure.format(*found.groups())
    return ""


def reason(failure: str, printed: Sequence[str]) -> str:
    """Why a task failed: QEMU's own messages if Proxmox only reports QEMU's exit code, else Proxmox' message."""
    own = [line.strip() for line in printed if QEMU_SAYS.match(line)]
    return "; ".join(own) if own and QEMU_FAILED in failure else failure


def is_stale(error: HomelabError) -> bool:
    """Was the write refused because the VM's config has changed since it was read (digest mismatch)?"""
    return re.search(STALE, error.why) is not None


def is_denied(error: HomelabError) -> bool:
    """Did the token lack a privilege? Proxmox checks those for disks only in the task."""
    return PERMISSION.search(error.why) is not None


def is_locked(error: HomelabError) -> bool:
    """Was the write refused because the VM has a lock, such as that of a backup?"""
    return re.search(LOCKED, error.why) is not None


def is_lock_timeout(error: HomelabError) -> bool:
    """Did the change fail before it began, because another task held the VM's lock? A creation may have begun."""
    return LOCK_TIMEOUT.search(error.why) is not None


def is_unknown_storage(error: HomelabError) -> bool:
    """Has Proxmox no storage of the name that was asked for?"""
    return re.search(UNKNOWN_STORAGE, error.why) is not None


def is_impatient(error: HomelabError) -> bool:
    """Did Proxmox give up waiting for kvm, qemu-img or a ZFS disk? On a busy host that was merely slow."""
    return re.search(IMPATIENT, error.why) is not None


def is_outside_vm(failure: str) -> bool:
    """May a VM that did not start for this reason be well?"""
    return re.search("|".join((IMPATIENT, *OUTSIDE_VM)), failure) is not None


def lacks_cluster_files(error: HomelabError) -> bool:
    """Did a node refuse because its /etc/pve is not mounted? Another node can answer then."""
    return re.search(NO_CLUSTER_FILES, error.why) is not None


def refusal(what: str, text: str, status: int, *, errors: Mapping[str, str] | None = None, token: str = "") -> Refused:
    """The error for a request that Proxmox refused. `status` is the HTTP status; `token` is USER!ID, for the cure."""
    by_name = {name: words.strip() for name, words in (errors or {}).items()}
    details = "; ".join(f"{name}: {words}" for name, words in by_name.items())
    why = f"{text.strip()} {details}".strip()
    if any(NOT_THERE.search(words) for words in (text.strip(), *by_name.values())):
        return NotThere(what, why, "look where it is now: qm list on each node", status=status)
    return Refused(what, why, cure_for(why, token) or LOOK_THERE, status=status)


def cure_for_token(user: str, token_id: str) -> str:
    """How to give a token missing privileges. A token of root@pam only needs Privilege Separation switched off."""
    recipe = f'see RUNBOOK.md, "{RECIPE}"'
    is_of_root = user == "root@pam"
    return f"on a node: pveum user token modify {user} {token_id} --privsep 0; or {recipe}" if is_of_root else recipe


def cure_for_refused_token(token: ApiToken, *, is_known_node: bool) -> str:
    """What to do if Proxmox does not accept a token: most often there is a slip in API_TOKEN.

    `is_known_node`: other nodes may have accepted it in this run.
    """
    user = token.user
    token_id = token.token_id
    elsewhere = "if other nodes accept it: `pvecm status` on this one shows whether it is still in their cluster; else "
    if SECRET.fullmatch(token.secret.reveal()):
        check = (
            f"copy API_TOKEN once more from where you keep it; `pveum user token list {user}` on a node shows whether "
            f"{token_id} exists and when it expires"
        )
    else:
        check = (
            "API_TOKEN has to end in the secret that Proxmox showed when the token was made, which looks like "
            f"{EXAMPLE_SECRET}"
        )
    return (
        f"{elsewhere if is_known_node else ''}{check}; if the secret is lost, make another token on a node: "
        f"pveum user token add {user} {token_id}-new --privsep 0; then set API_TOKEN={user}!{token_id}-new= and the "
        "value that it prints"
    )


def _grant(denied: re.Match[str], token: str) -> str:
    path = denied["path"] or "/vms"
    privileges = denied["privileges"] or "VM.Allocate"
    user, _, token_id = token.partition("!")
    return f"the token lacks {privileges} on {path}: {cure_for_token(user, token_id)}"

"""Converts Proxmox error messages, from the API or SSH, into errors that say what to do."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence

from homelab.errors import HomelabError, NotThere, Refused
from homelab.model.settings import ApiToken

NOT_FOUND_MESSAGE = re.compile(
    r"Configuration file '[^']*' does not exist"
    r"|unable to find configuration file for VM \d+"
    r"|^no such task$"
)
PERMISSION = re.compile(r"Permission check failed(?: \((?P<path>/[^,)]*), (?P<privileges>[\w.|]+)[^)]*\))?")

SECRET = re.compile(r"[0-9a-f]{8}(?:-[0-9a-f]{4}){3}-[0-9a-f]{12}")
"""The format of the API token secrets that Proxmox generates."""
EXAMPLE_SECRET = "01234567-89ab-cdef-0123-456789abcdef"

TOKEN_RUNBOOK_SECTION = "A token with few rights"
"""The section of RUNBOOK.md on creating a token with only the necessary privileges."""
STALE = r"checksum mismatch \(file change by other user\?\)"
LOCKED = r"VM is locked \(([\w-]+)\)"
LOCK_TIMEOUT = re.compile(
    r"^(?!unable to create).*can't lock file '/var/lock/qemu-server/[^']+' - got timeout", re.DOTALL
)
QEMU_FAILED = "QEMU exited with code"
QEMU_MESSAGE = re.compile(r"(?:kvm|qemu[\w-]*): ")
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


TIMED_OUT = r"got timeout|timeout waiting on systemd|no zvol device link"
EXTERNAL_CAUSES = (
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
"""Reasons why a healthy VM may fail to start.

A storage, bridge or service of its host is unavailable, memory is short, or someone else is working on the VM.
"""


CHECK_NODE_LOG = "the node's own log may say more: journalctl -n 50 on the node"


def find_cure(text: str, token: str = "") -> str:
    """Return the cure for a Proxmox error message, or an empty string. `token` is the USER!ID that made the request."""
    if denied := PERMISSION.search(text):
        return _cure_for_missing_privilege(denied, token)
    for pattern, cure in CURES:
        match = re.search(pattern, text)
        if match:
            return cure.format(*match.groups())
    return ""


def extract_failure_reason(failure: str, log_lines: Sequence[str]) -> str:
    """Return why a task failed: QEMU's messages if Proxmox only reports QEMU's exit code, otherwise `failure`."""
    qemu_messages = [line.strip() for line in log_lines if QEMU_MESSAGE.match(line)]
    return "; ".join(qemu_messages) if qemu_messages and QEMU_FAILED in failure else failure


def is_stale_digest(error: HomelabError) -> bool:
    """Return whether a write was refused because the VM's config changed after it was read (digest mismatch)."""
    return re.search(STALE, error.why) is not None


def is_permission_denied(error: HomelabError) -> bool:
    """Return whether the token lacked a privilege. Proxmox checks disk privileges only inside the task."""
    return PERMISSION.search(error.why) is not None


def is_locked(error: HomelabError) -> bool:
    """Return whether a write was refused because the VM is locked, for example by a backup."""
    return re.search(LOCKED, error.why) is not None


def is_lock_timeout(error: HomelabError) -> bool:
    """Return whether a change failed before it started, because another task held the VM's lock.

    This is never true for a VM creation, which may already have started.
    """
    return LOCK_TIMEOUT.search(error.why) is not None


def is_unknown_storage(error: HomelabError) -> bool:
    """Return whether Proxmox has no storage with the requested name."""
    return re.search(UNKNOWN_STORAGE, error.why) is not None


def is_proxmox_timeout(error: HomelabError) -> bool:
    """Return whether Proxmox timed out waiting for kvm, qemu-img or a ZFS disk, which may be slow on a busy host."""
    return re.search(TIMED_OUT, error.why) is not None


def has_external_cause(failure: str) -> bool:
    """Return whether a start failure may have a cause outside the VM, so that the VM itself may be healthy."""
    return re.search("|".join((TIMED_OUT, *EXTERNAL_CAUSES)), failure) is not None


def lacks_cluster_files(error: HomelabError) -> bool:
    """Return whether a node refused because its /etc/pve is not mounted. Another node can then serve the request."""
    return re.search(NO_CLUSTER_FILES, error.why) is not None


def build_refusal(
    what: str, text: str, status: int, *, errors: Mapping[str, str] | None = None, token: str = ""
) -> Refused:
    """Build the error for a request that Proxmox refused. `status` is the HTTP status, and `token` is USER!ID."""
    by_name = {name: message.strip() for name, message in (errors or {}).items()}
    details = "; ".join(f"{name}: {message}" for name, message in by_name.items())
    why = f"{text.strip()} {details}".strip()
    if any(NOT_FOUND_MESSAGE.search(message) for message in (text.strip(), *by_name.values())):
        return NotThere(what, why, "look where it is now: qm list on each node", status=status)
    return Refused(what, why, find_cure(why, token) or CHECK_NODE_LOG, status=status)


def cure_for_missing_privileges(user: str, token_id: str) -> str:
    """Return how to grant a token its missing privileges. A root@pam token only needs Privilege Separation disabled."""
    recipe = f'see RUNBOOK.md, "{TOKEN_RUNBOOK_SECTION}"'
    is_root_token = user == "root@pam"
    return f"on a node: pveum user token modify {user} {token_id} --privsep 0; or {recipe}" if is_root_token else recipe


def cure_for_refused_token(token: ApiToken, *, is_known_node: bool) -> str:
    """Return the cure for a token that Proxmox does not accept. The most common cause is a typo in API_TOKEN.

    `is_known_node` means that other nodes may have accepted the token during this run.
    """
    user = token.user
    token_id = token.token_id
    membership_hint = (
        "if other nodes accept it: `pvecm status` on this one shows whether it is still in their cluster; else "
    )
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
        f"{membership_hint if is_known_node else ''}{check}; if the secret is lost, make another token on a node: "
        f"pveum user token add {user} {token_id}-new --privsep 0; then set API_TOKEN={user}!{token_id}-new= and the "
        "value that it prints"
    )


def _cure_for_missing_privilege(denied: re.Match[str], token: str) -> str:
    path = denied["path"] or "/vms"
    privileges = denied["privileges"] or "VM.Allocate"
    user, _, token_id = token.partition("!")
    return f"the token lacks {privileges} on {path}: {cure_for_missing_privileges(user, token_id)}"

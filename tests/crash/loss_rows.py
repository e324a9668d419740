"""The losses of `scripts/bench --disasters`, each with its right way back and the data that survives."""

from typing import NamedTuple

LATEST, NOTHING = "latest", "none"
DEFAULT_RATIO = 0.5


class Loss(NamedTuple):
    """What happens to which machines."""

    name: str
    roles: str
    """A letter for the VM of each host: s for a server, and a for an agent."""
    fate: str
    """The VMs are `deleted` or `undefined`, which leaves their disks, or their hosts are `dead`.

    After a dead drive, its storage is `inactive`, `removed` or `recreated`.
    """
    hosts: tuple[str, ...]
    is_joined: bool = False
    """The cluster is older than homelab. Otherwise, it is that of the quick start."""
    outside: int = 0
    """The number of servers outside Proxmox. All of them die."""
    ratio: float = DEFAULT_RATIO
    """The share of its host's threads and memory that each VM has."""
    has_fixed_sizes: bool = False
    """`.env` states those shares as VM_CORES_n and VM_MEMORY_n."""
    on_drive: str = ""
    """The disks on the drive that dies: `all`, or only the `os`, the `data` or an `added` disk."""

    @property
    def all_hosts(self) -> list[str]:
        return [f"pve{number}" for number in range(1, len(self.roles) + 1)]

    @property
    def keeper(self) -> str:
        """The host of the schedule and the replicas, which survives."""
        return next(host for host in self.all_hosts if self.fate != "dead" or host not in self.hosts)


class Row(NamedTuple):
    """A loss with its copies, which are made an hour apart in this order, and the right result."""

    loss: Loss
    copies: str
    way: str
    file: str
    """The newest surviving version of the file in a lost VM, or in any if none is: LATEST, NOTHING or a copy."""
    claim: str
    """The same for the claims in the cluster's database."""

    def __str__(self) -> str:
        return f"{self.loss.name}+{self.copies or NOTHING}"


ONLY_DELETED = Loss("only-server-deleted", "s", "deleted", ("pve1",))
ONLY_UNDEFINED = Loss("only-server-undefined", "s", "undefined", ("pve1",))
AGENT_DELETED = Loss("agent-deleted", "sa", "deleted", ("pve2",))
HALF_DELETED = Loss("1-of-2-deleted", "ssa", "deleted", ("pve2",))
ONE_DELETED = Loss("1-of-3-deleted", "sss", "deleted", ("pve3",))
TWO_DELETED = Loss("2-of-3-deleted", "sss", "deleted", ("pve2", "pve3"))
ALL_DELETED = Loss("3-of-3-deleted", "sss", "deleted", ("pve1", "pve2", "pve3"))
ONLY_DEAD = Loss("only-server-host-dead", "sa", "dead", ("pve1",))
HALF_DEAD = Loss("1-of-2-host-dead", "ssa", "dead", ("pve2",))
ONE_DEAD = Loss("1-of-3-host-dead", "sss", "dead", ("pve3",))
TWO_DEAD = Loss("2-of-3-hosts-dead", "sss", "dead", ("pve2", "pve3"))
ONLY_OUTSIDE = Loss("only-server-outside-dead", "a", "dead", (), outside=1)
TWO_OUTSIDE = Loss("2-of-3-outside-dead", "s", "dead", (), outside=2)
JOINED_ONLY_DELETED = Loss("joined-only-server-deleted", "saa", "deleted", ("pve1",), is_joined=True)
JOINED_ONLY_DEAD = Loss("joined-only-server-host-dead", "saa", "dead", ("pve1",), is_joined=True)
JOINED_HALF_DELETED = Loss("joined-1-of-2-deleted", "ssa", "deleted", ("pve1",), is_joined=True)
JOINED_HALF_DEAD = Loss("joined-1-of-2-host-dead", "ssa", "dead", ("pve2",), is_joined=True)
JOINED_ONE_DELETED = Loss("joined-1-of-3-deleted", "sss", "deleted", ("pve1",), is_joined=True)
FIXED_ONE_DEAD = Loss("fixed-size-1-of-3-host-dead", "sss", "dead", ("pve3",), has_fixed_sizes=True)
FIXED_ONLY_DEAD = Loss("fixed-size-only-server-host-dead", "sa", "dead", ("pve1",), has_fixed_sizes=True)
LARGE_ONE_DEAD = Loss("ratio-0.8-1-of-3-host-dead", "sss", "dead", ("pve3",), is_joined=True, ratio=0.8)
LARGE_ONLY_DEAD = Loss("ratio-0.8-only-server-host-dead", "sa", "dead", ("pve1",), ratio=0.8)

DRIVE_FATES = ("inactive", "removed", "recreated")


def _drive(name: str, roles: str, fate: str, disks: str = "all", *, is_joined: bool = False) -> Loss:
    """Return the death of a drive in the last host, or in the first one of a joined cluster, which has its server."""
    host = "pve1" if is_joined else f"pve{len(roles)}"
    return Loss(f"{name}-drive-{fate}", roles, fate, (host,), is_joined=is_joined, on_drive=disks)


def _list_drive_rows(fate: str) -> list[Row]:
    only, third = _drive("only-server", "s", fate), _drive("1-of-3", "sss", fate)
    return [
        Row(only, "homelab", "homelab-backup", NOTHING, "homelab"),
        Row(only, "homelab+proxmox", "proxmox-backup", "proxmox", "proxmox"),
        Row(third, "homelab", "empty-vm", NOTHING, LATEST),
        Row(third, "homelab+proxmox", "proxmox-backup", "proxmox", LATEST),
        Row(_drive("only-server-os", "s", fate, "os"), "homelab", "new-os", LATEST, LATEST),
        Row(_drive("only-server-added", "s", fate, "added"), "homelab", "detach", LATEST, LATEST),
    ]


ROWS = (
    Row(ONLY_DELETED, "", "forget", NOTHING, NOTHING),
    Row(ONLY_DELETED, "homelab", "homelab-backup", NOTHING, "homelab"),
    Row(ONLY_DELETED, "homelab+proxmox", "proxmox-backup", "proxmox", "proxmox"),
    Row(ONLY_UNDEFINED, "proxmox", "disks", LATEST, LATEST),
    Row(AGENT_DELETED, "homelab", "empty-vm", NOTHING, LATEST),
    Row(AGENT_DELETED, "homelab+proxmox", "proxmox-backup", "proxmox", LATEST),
    Row(ONE_DELETED, "homelab+proxmox", "proxmox-backup", "proxmox", LATEST),
    Row(HALF_DELETED, "", "from-server", NOTHING, LATEST),
    Row(TWO_DELETED, "homelab", "from-server", NOTHING, LATEST),
    Row(ALL_DELETED, "proxmox+homelab", "proxmox-backup", "proxmox", "homelab"),
    Row(ONLY_DEAD, "homelab", "homelab-backup", NOTHING, "homelab"),
    Row(ONLY_DEAD, "homelab+proxmox", "proxmox-backup", "proxmox", "proxmox"),
    Row(ONE_DEAD, "homelab", "empty-vm", NOTHING, LATEST),
    Row(ONE_DEAD, "homelab+proxmox", "proxmox-backup", "proxmox", LATEST),
    Row(ONE_DEAD, "homelab+proxmox+replica", "replica", "replica", LATEST),
    Row(HALF_DEAD, "", "from-server", NOTHING, LATEST),
    Row(TWO_DEAD, "homelab", "from-server", NOTHING, LATEST),
    Row(TWO_DEAD, "homelab+proxmox", "proxmox-backup", "proxmox", LATEST),
    Row(TWO_DEAD, "proxmox+replica", "replica", "replica", LATEST),
    Row(ONLY_OUTSIDE, "homelab", "homelab-backup", LATEST, "homelab"),
    Row(TWO_OUTSIDE, "homelab", "from-server", LATEST, LATEST),
    Row(JOINED_ONLY_DELETED, "homelab", "homelab-backup", NOTHING, "homelab"),
    Row(JOINED_ONLY_DEAD, "homelab+proxmox", "proxmox-backup", "proxmox", "proxmox"),
    Row(JOINED_HALF_DELETED, "homelab", "from-server", NOTHING, LATEST),
    Row(JOINED_HALF_DEAD, "homelab+proxmox", "proxmox-backup", "proxmox", LATEST),
    Row(JOINED_ONE_DELETED, "homelab+proxmox", "proxmox-backup", "proxmox", LATEST),
    Row(FIXED_ONE_DEAD, "homelab", "empty-vm", NOTHING, LATEST),
    Row(FIXED_ONLY_DEAD, "homelab", "homelab-backup", NOTHING, "homelab"),
    Row(FIXED_ONLY_DEAD, "replica", "replica", "replica", "replica"),
    Row(LARGE_ONE_DEAD, "proxmox", "proxmox-backup", "proxmox", LATEST),
    Row(LARGE_ONLY_DEAD, "proxmox", "proxmox-backup", "proxmox", "proxmox"),
    *(row for fate in DRIVE_FATES for row in _list_drive_rows(fate)),
    Row(_drive("only-server", "s", "recreated"), "", "forget", NOTHING, NOTHING),
    Row(_drive("only-server-data", "s", "inactive", "data"), "homelab", "homelab-backup", NOTHING, "homelab"),
    Row(_drive("agent-data", "sa", "inactive", "data"), "homelab", "empty-vm", NOTHING, LATEST),
    Row(_drive("joined-1-of-2", "ssa", "inactive", is_joined=True), "homelab", "from-server", NOTHING, LATEST),
    Row(_drive("1-of-3", "sss", "inactive"), "proxmox+replica", "replica", "replica", LATEST),
    Row(_drive("1-of-3-os", "sss", "inactive", "os"), "homelab", "new-os", LATEST, LATEST),
    Row(_drive("joined-one-disk", "saa", "inactive", is_joined=True), "homelab", "homelab-backup", NOTHING, "homelab"),
    Row(
        _drive("joined-one-disk", "saa", "inactive", is_joined=True), "proxmox", "proxmox-backup", "proxmox", "proxmox"
    ),
)

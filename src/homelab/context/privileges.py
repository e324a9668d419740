"""The privileges that an API token needs for a node's VM, and which of them it lacks. Read-only."""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping, Sequence
from functools import partial
from typing import NamedTuple

from homelab.clients.proxmox.client import Proxmox
from homelab.clients.proxmox.errors import cure_for_token
from homelab.clients.proxmox.image_storage import best
from homelab.errors import HomelabError, Problem, Refused
from homelab.model import MEMBER_TAGS, TAG, TAG_AGENT, TAG_SERVER, TAG_UNFINISHED, NodePlan, StorageState
from homelab.model.settings import ApiToken, Config, NodeConfig
from homelab.network_validator import as_path
from homelab.planning.vm_spec import carried_over, vmid_for
from homelab.runtime.thread_pool import Workers

# --- what is needed ---------------------------------------------------------------------------------------------------


POOL = "/pool/homelab-run"
LAST_WITH_MONITOR = 8
"""Proxmox VE 9 has VM.GuestAgent.* in place of VM.Monitor."""
BY_ROOT = "the image is copied by root over SSH"
UNNOTICED = "runs from other machines cannot be locked out"
UNASKED = "guest agents cannot be asked for the address and the host key of a VM"


class Need(NamedTuple):
    """A required privilege: any of `privileges` on `path`, for the purpose `why`.

    `{vm}` is /vms/VMID, or /vms if the VMID is not known yet; `{disk}` and `{image}` are storages; a row with
    `{bridge}` applies to each bridge. `majors` are the first and last major releases with these names. `without` is the
    effect of lacking it; empty: the VM cannot be created. `is_below`: it must also hold for everything below the path.
    """

    path: str
    privileges: tuple[str, ...]
    why: str
    majors: tuple[int, int] = (0, 99)
    without: str = ""
    is_below: bool = False

    @property
    def privilege(self) -> str:
        return self.privileges[0]

    @property
    def lasting_path(self) -> str:
        """Where to grant it: Proxmox deletes permissions on a single VM or pool together with that."""
        return re.sub(r"^/(vms|pool)/.*", r"/\1", self.path)


def _config(area: str, why: str) -> Need:
    return Need("{vm}", (f"VM.Config.{area}",), why)


SINCE_9 = (LAST_WITH_MONITOR + 1, 99)
BEFORE_9 = (0, LAST_WITH_MONITOR)
UNRESTRICTED = "VM.GuestAgent.Unrestricted"
SEE_CLUSTER = Need("/", ("Sys.Audit",), "see the members of the cluster, and what other VMs' permissions hang on")
NEEDS = (
    SEE_CLUSTER,
    Need("/vms", ("VM.Audit",), "see every VM: one that cannot be seen may be there", is_below=True),
    Need("/nodes/{node}", ("Sys.Audit",), "see the host's memory, its clock and its tasks"),
    Need("{vm}", ("VM.Allocate",), "make and delete the VM"),
    Need("{vm}", ("VM.PowerMgmt",), "start and stop it"),
    _config("CPU", "its cores"),
    _config("Memory", "its memory"),
    _config("Disk", "the size of its disk, and that it boots from it"),
    _config("Network", "its network cards, and what cloud-init tells it"),
    _config("HWType", "its disk controller and its serial console"),
    _config("Options", "its name, tags and notes, and that it starts with the host"),
    Need("{vm}", ("VM.GuestAgent.Audit", UNRESTRICTED), "ask a VM for its addresses", SINCE_9, UNASKED),
    Need("{vm}", ("VM.GuestAgent.FileRead", UNRESTRICTED), "read a VM's SSH host key", SINCE_9, UNASKED),
    Need("{vm}", ("VM.Monitor",), "ask a VM for its addresses and its SSH host key", BEFORE_9, UNASKED),
    Need("/storage/{disk}", ("Datastore.AllocateSpace",), "make its disks"),
    Need("/storage/{image}", ("Datastore.AllocateTemplate",), "bring the image", without=BY_ROOT),
    Need("/storage/{image}", ("Datastore.AllocateSpace", "Datastore.Audit"), "see the image and import it"),
    Need("/sdn/zones/localnetwork/{bridge}", ("SDN.Use",), "put it on its bridge"),
    Need(POOL, ("Pool.Allocate",), "tell runs from other machines of this one", without=UNNOTICED),
    Need(POOL, ("Pool.Audit",), "notice runs from other machines", without=UNNOTICED),
)
OF_CPU_MODEL = (
    Need("/mapping/cpu/{cpu}", ("Mapping.Use",), "use the custom CPU model", SINCE_9),
    Need("/nodes", ("Sys.Audit",), "use the custom CPU model", BEFORE_9),
)
START_ORDER = Need("/", ("Sys.Modify",), "keep the start order that the VM had")


class VmScope(NamedTuple):
    """What a run does on one node, as far as privileges are concerned. `vmid` is 0 if it is not chosen yet.

    `tags` are those taken over from the old VM, besides homelab's own. `kept_tags` are those of a VM that stays.
    """

    node: str
    vmid: int
    disk_storage: str
    image_storage: str
    bridges: tuple[str, ...]
    tags: frozenset[str] = frozenset()
    kept_tags: frozenset[str] = frozenset()
    has_start_order: bool = False
    is_join_wanted: bool = True
    cpu_type: str = ""

    @property
    def cpu_model(self) -> str:
        """The name of a custom CPU model; empty if it is one of QEMU's."""
        found = re.match(r"(?:cputype=)?custom-([^,]+)", self.cpu_type)
        return found[1] if found else ""

    @property
    def new_tags(self) -> frozenset[str]:
        """All tags that the VM will ever get."""
        own = {TAG, TAG_UNFINISHED} | ({TAG_SERVER, TAG_AGENT} if self.is_join_wanted else set())
        return (self.tags | own) - self.kept_tags


def needs(wanted: VmScope, major: int) -> tuple[Need, ...]:
    """The required privileges on a major release of Proxmox VE, with their actual paths."""
    found = []
    for need in (
        *NEEDS,
        *(OF_CPU_MODEL if wanted.cpu_model else ()),
        *([START_ORDER] if wanted.has_start_order else []),
    ):
        first, last = need.majors
        if first <= major <= last and (wanted.is_join_wanted or need.without != UNASKED):
            bridges = wanted.bridges if "{bridge}" in need.path else ("",)
            found += [_with_paths(need, wanted, bridge) for bridge in bridges]
    return tuple(dict.fromkeys(found))


def major_of(release: str) -> int:
    """8 for `8.4`; an unknown release counts as the newest."""
    found = re.match(r"\d+", release)
    return int(found[0]) if found else SINCE_9[0]


def _with_paths(need: Need, wanted: VmScope, bridge: str) -> Need:
    path = need.path.format(
        vm=f"/vms/{wanted.vmid}" if wanted.vmid else "/vms",
        node=wanted.node,
        disk=wanted.disk_storage,
        image=wanted.image_storage,
        bridge=as_path(bridge),
        cpu=wanted.cpu_model,
    )
    return need._replace(path=path, is_below=need.is_below or path == "/vms")


# --- what is missing --------------------------------------------------------------------------------------------------


USUAL_STORAGE = "local"
READS_AT_ONCE = 2
"""Per node. A further one needs a TLS connection of its own, which costs as much as a few reads."""
TAGS = Need("/", ("Sys.Modify",), "give the VM its tags")


class PrivilegeCheck(NamedTuple):
    """What a token lacks: a `problem` prevents the VM, a `warning` does not.

    On the paths in `hidden` a privilege is missing, so Proxmox may omit the objects there from its lists.
    """

    problem: Problem | None = None
    warning: Problem | None = None
    hidden: frozenset[str] = frozenset()


def check_token(pve: Proxmox, token: ApiToken | None, wanted: VmScope) -> PrivilegeCheck:
    """All privileges that the token lacks; none are needed if root creates the VM over SSH.

    Raises HomelabError if the permissions cannot be read.
    """
    if token is None or pve.uses_ssh(wanted.node):
        return PrivilegeCheck()
    missing = _missing(pve, wanted)
    blocking = [need for need in missing if not _is_optional(pve, wanted.node, need)]
    optional = [need for need in missing if need not in blocking]
    denied = _denied_tags(pve, wanted) if SEE_CLUSTER not in missing else ()
    what = f"{wanted.node}: the API token lacks privileges"
    cure = cure_for_token(token.user, token.token_id)
    hidden = frozenset(need.path for need in missing)
    if not blocking and not denied:
        effects = ", and ".join(dict.fromkeys(need.without for need in optional))
        warning = Problem(what, f"{listed(optional)}; without them {effects}", cure) if optional else None
        return PrivilegeCheck(warning=warning, hidden=hidden)
    reasons = [f"Sys.Modify on /, to give a VM the tags {', '.join(denied)}"] if denied else []
    reasons += [listed([*blocking, *optional])] if missing else []
    cures = [cure]
    if denied:
        cures.append("or allow these tags to all in Datacenter > Options")
    if START_ORDER in blocking:
        cures.append(f"or take the VM's start order off: qm set {wanted.vmid} --delete startup")
    return PrivilegeCheck(problem=Problem(what, "; ".join(reasons), "; ".join(cures)), hidden=hidden)


def all_missing(pve: Proxmox, config: Config, refusal: Refused) -> Refused:
    """For a token that may not even list the nodes: one error with all privileges that the VMs of `.env` need."""
    token = config.api.token
    nodes = [node for node in config.nodes if node.is_enabled]
    if token is None:
        return refusal
    missing: dict[Need, None] = {}
    try:
        for node in nodes:
            image = image_storage(pve, node, ())
            wanted = VmScope(node.name, 0, node.disk_storage, image, node.bridges, cpu_type=config.guest.cpu_type)
            missing |= dict.fromkeys(_missing(pve, wanted))
    except HomelabError:
        return refusal
    if not missing:
        return refusal
    cure = cure_for_token(token.user, token.token_id)
    return Refused("the API token lacks privileges", listed(missing), cure, status=refusal.status)


def listed(missing: Iterable[Need]) -> str:
    """Grouped by path: `VM.Allocate, VM.PowerMgmt on /vms; SDN.Use on /sdn/...`."""
    by_path: dict[str, dict[str, None]] = {}
    for need in missing:
        if need.privilege not in by_path.get("/", ()):
            by_path.setdefault(need.lasting_path, {})[need.privilege] = None
    return "; ".join(f"{', '.join(names)} on {path}" for path, names in by_path.items())


def image_storage(pve: Proxmox, node: NodeConfig, shown: Sequence[StorageState]) -> str:
    """The storage for the image. Storages that the token may not see are looked up by root over SSH."""
    if node.image_storage:
        return node.image_storage
    node_storages = shown
    names = {one.name for one in shown}
    if not {node.storage or USUAL_STORAGE, USUAL_STORAGE} <= names:
        try:
            node_storages = pve.all_storages(node.name)
        except HomelabError:
            if node.storage and node.storage not in names:
                return node.storage
    place = best(node, node_storages, ("import", "iso"))
    return place[0].name if place else USUAL_STORAGE


def _missing(pve: Proxmox, wanted: VmScope) -> list[Need]:
    """Vnets are left out: see _vnets."""
    needed = needs(wanted, major_of(pve.release(wanted.node)))
    paths = tuple(dict.fromkeys(need.path for need in needed))
    with Workers(READS_AT_ONCE) as pool:
        granted = dict(zip(paths, pool.map(partial(pve.granted, node=wanted.node), paths), strict=True))
    missing = [need for need in needed if not _is_met(need, granted[need.path])]
    vnets = _vnets(pve, wanted.node) if any(need.privilege == "SDN.Use" for need in missing) else set()
    return [need for need in missing if need.path.rpartition("/")[2] not in vnets or need.privilege != "SDN.Use"]


def _is_optional(pve: Proxmox, node: str, need: Need) -> bool:
    """Can the VM be created without it? If root has to stand in for the token, SSH must work."""
    return need.without != "" and (need.without != BY_ROOT or pve.has_root(node))


def _is_met(need: Need, granted: Mapping[str, int]) -> bool:
    """`granted` has 1 for privileges that also hold below the path."""
    return any(name in granted and (granted[name] or not need.is_below) for name in need.privileges)


def _vnets(pve: Proxmox, node: str) -> set[str]:
    """The permission path of a vnet contains its unknown zone; but Proxmox only lists vnets that the token may use."""
    try:
        return {bridge.name for bridge in pve.bridges(node) if bridge.is_vnet}
    except HomelabError:
        return set()


def _denied_tags(pve: Proxmox, wanted: VmScope) -> tuple[str, ...]:
    """The VM's tags that the token may not set. Reading the rules for tags takes Sys.Audit on /."""
    denied = pve.tag_rules().denied(wanted.new_tags)
    return denied if denied and not _is_met(TAGS, pve.granted(TAGS.path, node=wanted.node)) else ()


def check_privileges(
    pve: Proxmox, config: Config, node: NodePlan, node_storages: Sequence[StorageState]
) -> PrivilegeCheck:
    """The privileges that the API token lacks for the VM of a plan. Raises HomelabError if they cannot be read."""
    wanted = node.config
    carried = carried_over(node)
    present = node.facts.vm
    is_rebuilt = present is not None and not node.facts.is_half_made
    old_tags = present.config.tags - MEMBER_TAGS - {TAG_UNFINISHED} if present else frozenset()
    return check_token(
        pve,
        config.api.token,
        VmScope(
            node=node.name,
            vmid=vmid_for(pve.cluster_vms, node),
            disk_storage=wanted.disk_storage,
            image_storage=image_storage(pve, wanted, node_storages),
            bridges=wanted.bridges,
            tags=carried.tags if carried else frozenset(),
            kept_tags=old_tags if is_rebuilt else frozenset(),
            has_start_order=carried is not None and "startup" in carried.kept and not is_rebuilt,
            is_join_wanted=config.k3s.are_members_wanted,
            cpu_type=config.guest.cpu_type,
        ),
    )

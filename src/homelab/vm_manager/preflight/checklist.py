"""What a new VM needs: one list, which the plan, the run and `doctor` ask. Read-only."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from enum import IntEnum
from functools import partial

from homelab import network_validator
from homelab.clients.proxmox.client import Proxmox
from homelab.clients.ssh.private_keys import LoginKeys, login_keys
from homelab.config.setup_scripts import read_scripts
from homelab.context import Context
from homelab.context.privileges import check_privileges, image_storage
from homelab.errors import HomelabError, Problem
from homelab.image_manager import ImageManager
from homelab.k3s_manager.membership.name_conflicts import taken_name
from homelab.model import MIB, K3sFacts, NodePlan, Severity, StorageState, VmFacts
from homelab.model.settings import NodeConfig
from homelab.network_validator import as_path
from homelab.planning import vm_spec
from homelab.vm_manager.preflight import addresses, host, vm_config
from homelab.vm_manager.preflight.facts import Survey, is_forbidden
from homelab.vm_manager.preflight.storage import (
    check_image_storage,
    check_space,
    check_storage,
    check_vmid,
    content_commands,
)
from homelab.vm_manager.recovery import refuse_if_half_created

BridgeCheck = Callable[[Proxmox, NodeConfig], tuple[Problem, ...]]
"""Returns the problems of the bridges that a node's VM needs."""

# --- the list ---------------------------------------------------------------------------------------------------------


class Asker(IntEnum):
    """Each also asks all that those before it do."""

    RUN = 1
    """Once more just before the VM is made, for what may change in the hours that the image may take."""
    PLAN = 2
    DOCTOR = 3
    """Also for what a run can work around."""


def examine(
    context: Context,
    images: ImageManager,
    node: NodePlan,
    k3s: K3sFacts,
    asker: Asker,
    image_bytes: int = 0,
    *,
    check_bridges: BridgeCheck = network_validator.check,
) -> Survey:
    """Check all needs that are the asker's, see Survey.ask. `image_bytes` is the image's virtual size, 0 if unknown."""
    pve = context.pve
    config = context.config
    name = node.name
    at = Survey(context, images, _in_vlans(pve, node))
    at.ask(lambda: _privileges(at))
    if at.rights.problem and pve.link(name).switch_to_ssh(at.rights.problem):
        at = Survey(context, images, _in_vlans(pve, node))  # as root, who sees and may do more
    wanted = at.wanted
    vm = at.rebuilt_vm
    joins = config.k3s.are_members_wanted
    run, plan, doctor = Asker
    needs: tuple[tuple[Asker, Callable[[], object]], ...] = (
        (run, lambda: host.check_keys(name, config.guest, config.ssh.key_path)),
        (run, lambda: _room_for_disks(at, image_bytes)),
        (run, lambda: at.cores),
        (run, lambda: at.memory_mib),
        (run, lambda: vm_config.check_balloon(wanted, vm, at.size) if vm else None),
        (run, lambda: vm_config.check_vcpus(wanted, vm, at.size) if vm else None),
        (run, lambda: vm_config.check_sockets(wanted, vm, at.size, at.host) if vm else None),
        (plan, lambda: refuse_if_half_created(pve, context.journal, name)),
        (plan, lambda: host.check_user(name, config.guest, config.image.url)),
        (plan, lambda: host.check_release(name, at.host)),
        (plan, lambda: host.check_clock(pve, name, context.clock) if at.host else None),
        (plan, lambda: _vmid_without_volumes(at)),
        (plan, lambda: host.check_name_server(pve, wanted, config.guest)),
        (plan, lambda: _network(at, check_bridges)),
        (plan, lambda: addresses.check_address(pve, at.node, k3s, config.ssh.guest_port)),
        (plan, lambda: host.check_login(name, config.guest, _login_keys(at)) if joins else None),
        (plan, lambda: addresses.check_default_route(at.node) if joins else None),
        (plan, lambda: _own_cloud_init_files(at, vm) if vm else None),
        (plan, lambda: check_setup_scripts(context, node)),
        (plan, lambda: _image(at)),
        (doctor, lambda: _root_over_ssh(at)),
        (doctor, lambda: _image_within_reach(at) if at.has_image else None),
        (doctor, lambda: _room_for_upload(at) if at.has_image else None),
        (plan, lambda: at.add(taken_name(context, at.node, k3s))),
    )
    for first_asker, check in needs:
        if first_asker <= asker:
            at.ask(check)
    return at


def check_setup_scripts(context: Context, node: NodePlan) -> None:
    """Raise UnusableScript if a setup script that a new OS of this VM would run cannot be used."""
    if not context.config.request.skips_setup_script:
        read_scripts(node.config.setup_scripts)


# --- access -----------------------------------------------------------------------------------------------------------


def _privileges(at: Survey) -> Problem | None:
    """They are asked for beforehand, since refusals come too late or not at all.

    Proxmox refuses a new system disk only when the VM is off, and the tag of a role only when the VM has joined. It
    lists storages and bridges that the token may not use as missing.
    """
    shown: tuple[StorageState, ...] = ()
    with suppress(HomelabError):  # they may be refused for what the token lacks
        shown = at.storages
    at.rights = check_privileges(at.pve, at.config, at.node, shown)
    at.add(at.rights.problem)
    return at.rights.warning


def _root_over_ssh(at: Survey) -> Problem | None:
    """Warns if that does not work, unless another finding says so already."""
    try:
        if not at.pve.uses_ssh(at.name):
            at.pve.root(at.name)
    except HomelabError as error:
        if not at.has_told(error):
            return Problem(f"{at.name}: {error.what} does not work", error.why, error.cure)
    return None


def _login_keys(at: Survey) -> LoginKeys:
    return login_keys(at.config.guest.user, vm_spec.static_address(at.wanted.ip_config), at.config.ssh.key_path)


def _own_cloud_init_files(at: Survey, vm: VmFacts) -> None:
    """One that cannot be read only gives a warning: it may be right, and else the old system is put back."""

    def check(kind: str, volume: str) -> None:
        keys = _login_keys(at)
        known = keys.public if keys.is_complete else ()
        with at.reading(f"the VM's own cloud-init file (cicustom: {kind}={volume})"):
            vm_config.check_own_file(at.pve, at.wanted, vm, kind, at.config.guest.user, known)

    for kind, volume in vm_config.own_files(vm).items():
        at.ask(partial(check, kind, volume), unread=Severity.WARNING)


# --- storages and the image -------------------------------------------------------------------------------------------


def _room_for_disks(at: Survey, image_bytes: int) -> Problem | None:
    if at.hides_storage(at.wanted.disk_storage):
        return None
    storage = check_storage(at.wanted, at.storages, _content_commands(at))
    facts = at.node.facts
    if facts.past.rebuild:  # its new disk may be there already
        return None
    deleted = facts.vm if facts.is_half_made else None
    return check_space(at.pve, at.wanted, storage, deleted, image_bytes, rebuilt=at.rebuilt_vm)


def _vmid_without_volumes(at: Survey) -> Problem | None:
    vmid = at.wanted.vmid
    facts = at.node.facts
    is_new = facts.vm is None and facts.past.replacing is None
    return check_vmid(at.pve, at.wanted, vmid, at.storages) if vmid and is_new else None


def _content_commands(at: Survey) -> dict[str, str]:
    version = ""
    with suppress(HomelabError):
        version = at.host.version
    return content_commands(at.storages, at.config.nodes, version)


def _image(at: Survey) -> None:
    """It is verified, and a storage takes it."""
    is_verified = at.ask(at.images.check_source, unread=Severity.ERROR)
    if not at.hides_storage(image_storage(at.pve, at.wanted, at.storages)):
        check_image_storage(at.pve, at.wanted, at.storages, _content_commands(at))
        at.images.check_place(at.wanted, at.storages)
        at.has_image = is_verified


def _image_within_reach(at: Survey) -> Problem | None:
    """Warns if the node cannot download it. If the token may not even ask, it is uploaded without a warning."""
    try:
        at.pve.check_url(at.name, at.images.image.url)
    except HomelabError as error:
        if not is_forbidden(error):
            cure = f"let {at.name} reach it (DNS, route, proxy), or leave it so: it is uploaded from this machine"
            return Problem(f"{at.name}: the node does not reach the image itself", str(error), cure)
    return None


def _room_for_upload(at: Survey) -> Problem | None:
    """Warns if /var/tmp on the node, where the API stores uploads, has no room for the image."""
    free_bytes = at.host.root_free_bytes
    size_bytes = at.images.size_bytes()
    if free_bytes is None or free_bytes >= size_bytes or at.pve.uses_ssh(at.name):
        return None
    return Problem(
        f"{at.name}: its root file system has no room for an upload of the image",
        f"it passes through /var/tmp: {size_bytes / MIB:.1f} MiB are needed, {free_bytes / MIB:.1f} MiB free",
        f"on {at.name}: du -xh / | sort -h | tail shows what takes the room",
    )


# --- the network ------------------------------------------------------------------------------------------------------


def _in_vlans(pve: Proxmox, node: NodePlan) -> NodePlan:
    """See network_validator.with_vlans; if the bridges cannot be read, their check says so."""
    with suppress(HomelabError):
        return node._replace(facts=node.facts._replace(config=network_validator.with_vlans(pve, node.config)))
    return node


def _network(at: Survey, check_bridges: BridgeCheck) -> None:
    """Its bridges are up, as far as the token may see them, and homelab can find a VM on them."""
    zone = "/sdn/zones/localnetwork"
    shown = tuple(one for one in at.wanted.bridges if f"{zone}/{as_path(one)}" not in at.rights.hidden)
    with at.reading("its bridges"):
        problems = check_bridges(at.pve, at.wanted._replace(bridges=shown))
    for problem in problems:
        at.add(problem)
    if not problems and at.config.k3s.are_members_wanted:
        addresses.check_way_to_vm(at.pve, at.node, at.config.image)

"""From the VMs that are left to one server that runs the saved cluster. Each step can be repeated."""

from __future__ import annotations

from dataclasses import replace
from functools import partial
from pathlib import Path

from homelab import main
from homelab.cli.commands.restore.checks import AGAIN, first_server, old_address, setting_address
from homelab.cli.commands.restore.inventory import Place, Survey
from homelab.cli.commands.restore.messages import held_on
from homelab.clients.proxmox.queries import LIST_INTERFACES, interfaces_in
from homelab.clients.ssh.shell import Shell
from homelab.context import Context
from homelab.errors import NodeFailed
from homelab.guest.address import net0_mac
from homelab.guest.cloud_init import wait_for_cloud_init
from homelab.guest.login import Guests, MountedShell
from homelab.k3s_manager.backup import archive, restore
from homelab.k3s_manager.backup.manifest import Member
from homelab.k3s_manager.cluster import ca, k3s_config, roles
from homelab.k3s_manager.cluster.server import K3sServer
from homelab.k3s_manager.cluster.shared_config import Inheritance
from homelab.k3s_manager.cluster.vm_tags import note_member
from homelab.k3s_manager.data_disk.access import DataDisks
from homelab.k3s_manager.membership.join import READY_TIMEOUT_S
from homelab.k3s_manager.service import install
from homelab.k3s_manager.service.download import releases_for
from homelab.k3s_manager.service.install import JoinOrder
from homelab.k3s_manager.service.readiness import Awaited, wait_until_member
from homelab.model import (
    TAG_SERVER,
    Action,
    CarriedOver,
    K3sFacts,
    K3sNode,
    KnownCluster,
    NodePlan,
    Outcome,
    Plan,
    Status,
    VmFacts,
)
from homelab.model.settings import Role, Secret
from homelab.planning.vm_spec import taken_over, with_keys_of
from homelab.state import vm_notes
from homelab.state.journal import note_deleting, note_leaving
from homelab.state.restore_progress import Progress, Step
from homelab.state.trust_store import ClusterMemory
from homelab.state.vm_notes import stamp
from homelab.vm_manager.rebuild.disk_swap import settle_restored

BOOT_ID = "/proc/sys/kernel/random/boot_id"


def with_vms_to_make(context: Context, survey: Survey) -> Context:
    """For a run that works only on the VMs that are gone or unfinished."""
    numbers = frozenset(place.config.number for place in survey.places if place.is_to_be_made)
    return replace(context, config=replace(context.config, request=context.config.request._replace(only=numbers)))


class Procedure:
    """`file` is the backup that `survey` was taken for."""

    def __init__(self, context: Context, survey: Survey, file: Path, progress: Progress) -> None:
        self._context = context
        self._survey = survey
        self._manifest = survey.backup.manifest
        self._file = file
        self._progress = progress
        self._say = context.report.progress
        self._guests = Guests(context)
        self._data_disks = DataDisks(context, self._guests)
        self._releases = releases_for(context)

    def make_vms(self) -> dict[int, VmFacts]:
        """Create the missing VMs, and return all VMs by number. Raises NodeFailed if one is still missing."""
        context = self._context
        places = self._survey.places
        kept = tuple(NodePlan(place.facts, Action.KEEP, place.facts.reason) for place in places)
        context.result.add_plan(Plan(kept, K3sFacts(is_wanted=False)))
        for place in (one for one in places if one.facts.vm is None):
            self._progress.note(Step.MAKING, place.name)
            if place.member and (carried := _as_it_was(place.member)):
                self._guests.keys.keep(carried.uuid, "")  # the new system has other host keys
                note_deleting(context.journal, place.name, place.config.name, carried)
        vms = {place.config.number: place.facts.found for place in places if not place.is_to_be_made}
        if len(vms) < len(places):
            vms |= main.reconcile(with_vms_to_make(context, self._survey)).usable_vms
        context.journal.interruption.check()
        if lacking := [place.config for place in places if place.config.number not in vms]:
            without = " ".join(f"{node.key('NODE_ENABLED')}=0" for node in lacking)
            why = f"there is no VM on {', '.join(node.name for node in lacking)}"
            raise NodeFailed("the cluster is not restored yet", why, f"fix that, or set {without}; {AGAIN}")
        return vms

    def start_cluster(self, vms: dict[int, VmFacts]) -> None:
        """Prepare all VMs, and have the first server run the cluster alone. Raises HomelabError.

        Old VMs start k3s when they boot. So the next one is started only when that of the one before is disabled: two
        old servers would have a quorum, and be a second cluster.
        """
        context = self._context
        first = first_server(self._survey)
        for place in sorted(self._survey.places, key=lambda one: one is not first):
            context.journal.interruption.check()
            with context.report.at_work(place.config.name):
                vm = vms[place.config.number] = self._start(place, vms[place.config.number])
                context.result.running[place.config.number] = vm.vmid
                is_prepared = place.step is Step.PREPARED or (place.step is Step.LOADED and place is first)
                if not is_prepared:
                    self._prepare(place, vm)
                if place is first and self._manifest.has_etcd:
                    _check_address(place, vm, self._data_disks.ensure_mounted(place.config, vm))
        context.journal.interruption.check()
        vm = vms[first.config.number]
        with context.report.at_work(first.config.name):
            shell = self._data_disks.ensure_mounted(first.config, vm)
            if first.step is not Step.LOADED:
                self._load(first, shell)
                self._progress.note(Step.LOADED, first.name, vm.config)
            server = self._run(first, vm, shell)
            self._take_out_others(server, first, vms)
            self._remember(server, vm)
        self._progress.note(Step.RUNNING, first.name, vm.config, address=server.address)
        what = f"{first.name} runs the cluster of {stamp(self._manifest.made_at)}"
        context.report.add([Outcome(first.config.name, Status.CHANGED, what)])

    # --- every VM --------------------------------------------------------------------------------------------

    def _start(self, place: Place, vm: VmFacts) -> VmFacts:
        pve = self._context.pve
        self._progress.note(Step.TAKEN, place.name, vm.config, is_running=vm.is_running)
        if vm.is_running:
            return vm
        self._say(f"{place.name}: starting the VM")
        vm = settle_restored(pve, vm)
        record = vm_notes.read(vm.config)
        if record.host_key:  # an earlier restore may have made one of this UUID
            self._guests.keys.keep(record.system_id, record.host_key)
        if keys := with_keys_of(self._context.config.guest, vm.config):  # it may know only a computer that is lost
            pve.set_vm(vm.node, vm.vmid, {"sshkeys": keys}, digest=vm.config.digest)
        pve.start_vm(vm.node, vm.vmid, timeout_s=self._context.config.guest.start_timeout_s)
        self._progress.note(Step.TAKEN, place.name, vm.config, is_running=True)
        return vm._replace(status=pve.vm_status(vm.node, vm.vmid), config=pve.vm_config(vm.node, vm.vmid))

    def _prepare(self, place: Place, vm: VmFacts) -> None:
        """End the k3s that the VM has, give it the release of the backup, and block the volumes that it lacks."""
        name = place.name
        shell = self._data_disks.ensure_mounted(place.config, vm)
        data_folder = restore.data_folder_in(shell, name)
        local = install.look_at_k3s(shell, name, data_folder)
        if not self._progress.has_done(Step.PREPARED, name, vm.config):  # else its CA is of a failed attempt
            install.check_same_cluster(local, name, frozenset(self._survey.cluster.authorities), shell.login)
        if local.unit:
            self._say(f"{name}: stopping its old k3s")
            restore.stop_k3s(shell, name)
            if aside := restore.set_database_aside(shell, name, stamp(self._context.clock.now()), data_folder):
                what = f"{name} keeps its old database in {aside}"
                self._context.report.add([Outcome(place.config.name, Status.CHANGED, what)])
            self._releases.copy_to(shell, name, self._manifest.k3s_release)
        else:
            self._say(f"{name}: waiting for cloud-init to end")
            wait_for_cloud_init(name, shell, self._context.clock)
        blocked = restore.block_missing(shell, name, {one.path for one in held_on(self._manifest, name)})
        self._progress.note(Step.PREPARED, name, vm.config, blocked=blocked)

    # --- the first server ------------------------------------------------------------------------------------

    def _load(self, place: Place, shell: MountedShell) -> None:
        context = self._context
        manifest = self._manifest
        self._say(f"{place.name}: loading the database, with k3s {manifest.k3s_release}")
        saved = next(server for server in self._survey.backup.servers if server.name == place.name)
        data_folder = restore.data_folder_in(shell, place.name)
        settings = restore.own_settings(saved.settings(), data_folder, is_etcd=manifest.has_etcd)
        context.report.hide(
            *(Secret(str(settings[one])) for one in (*k3s_config.SECRETS, "agent-token") if one in settings)
        )
        inherited = Inheritance(server_files=saved.to_write(data_folder))
        token = Secret(self._survey.backup.token.reveal().strip())
        script = self._releases.install_script()
        order = JoinOrder(place.name, Role.SERVER, "", token, manifest.k3s_release, script, settings, (), inherited)
        with archive.open_database(self._file) as content:
            database = restore.Database(content, self._progress.backup, manifest.has_etcd)
            restore.load_database(shell, order, self._releases, database, stamp(context.clock.now()))

    def _run(self, place: Place, vm: VmFacts, shell: MountedShell) -> K3sServer:
        """Start k3s, and wait until its Node is Ready. Until its kubelet has reported, that is as in the backup."""
        name = place.name
        server = K3sServer(shell, shell.machine.host)
        boot_id = shell.run(["cat", BOOT_ID]).stdout.strip()

        def look() -> K3sNode | None:
            return next((one for one in server.nodes() if one.name == name and one.boot_id == boot_id), None)

        def start() -> None:
            log = partial(install.service_log, shell, "k3s", install.restart_service(shell, "k3s"))
            awaited = Awaited(name, vm, log, goes_on=self._say, is_server=True, is_etcd=self._manifest.has_etcd)
            wait_until_member(look, awaited, self._context.clock, READY_TIMEOUT_S[Role.SERVER])

        self._say(f"{name}: waiting until its Node is Ready")
        start()
        if self._manifest.cluster_uid not in ("", server.uid()):
            cure = f"{shell.login} 'sudo journalctl -u k3s' may say why; else the same command with an older backup"
            raise NodeFailed(f"{name} does not run the cluster of the backup", "k3s has begun an empty one", cure)
        self._say(f"{name}: restarting k3s, so that the cluster learns its node password")
        server.delete_password(name)  # that of the old machine; k3s stores the present one only when it starts
        restore.stop_server(shell, name)
        start()
        return server

    def _take_out_others(self, server: K3sServer, first: Place, vms: dict[int, VmFacts]) -> None:
        """Delete the Nodes that join anew or will not come back. With that of `first`, etcd would lose its member."""
        uuids = {place.name: vms[place.config.number].config.uuid for place in self._survey.places}
        for node in (one for one in server.nodes() if one.name != first.name):
            if node.name in uuids:
                note_leaving(self._context.journal, uuids[node.name], roles.as_former(node))
            elif not (node.is_server or self._survey.is_taken_out(node.name)):
                continue
            self._say(f"{first.name}: taking the old Node {node.name} out")
            server.delete_password(node.name)
            server.delete_node(node.name)

    def _remember(self, server: K3sServer, vm: VmFacts) -> None:
        """Store the cluster on this machine and on the VM, with the addresses that its servers had."""
        self._guests.trust_by_address(vm)
        cluster = self._survey.cluster.seen_as(KnownCluster(ca.cluster_ids(server.authority_pem())))
        names = {place.name for place in self._survey.places}
        servers = tuple(one for one in cluster.servers if one.name in names)
        ClusterMemory(self._context.folder).keep(cluster._replace(servers=servers))
        note_member(self._context.pve, vm, TAG_SERVER, cluster.ca_hash)


def _as_it_was(member: Member) -> CarriedOver | None:
    """What the new VM gets of the old one; None if that was no VM.

    DHCP knows Ubuntu by an ID that comes from the VM's system UUID, so only with that it gets its old lease.
    """
    if member.vm is None:
        return None
    config = member.vm.config
    old = taken_over(config, member.vm.vmid, member.vm.pool)
    kept = {key: text for key, text in old.kept.items() if key != "description"}
    kept |= {"smbios1": f"uuid={config.uuid}"} if config.uuid else {}
    return old._replace(kept=kept, volumes=(), is_unfinished=True)


def _check_address(place: Place, vm: VmFacts, shell: Shell) -> None:
    """Raise NodeFailed unless the first server has its old address: at another, k3s never ends loading the snapshot."""
    address = old_address(place)
    interfaces = interfaces_in(shell.run(LIST_INTERFACES).stdout)
    if address and all(address not in interface.addresses for interface in interfaces):
        raise NodeFailed(
            f"{place.name} needs its old address",
            f"k3s loads the snapshot only at {address}, and the VM has got {shell.machine.host}",
            f"reserve {address} for {net0_mac(vm.config)} in your router, or {setting_address(place, vm)}; then on "
            f"{vm.node}: qm shutdown {vm.vmid}; {AGAIN}",
        )

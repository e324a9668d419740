"""Read-only Proxmox requests that return typed data."""

from __future__ import annotations

import posixpath
import re
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from typing import Any, TypeVar, cast

from homelab.clients.proxmox import parsers
from homelab.clients.proxmox.connection import Link, Record, unrecorded
from homelab.clients.proxmox.errors import is_unknown_storage, lacks_cluster_files
from homelab.clients.proxmox.parsers import AgentFileSystem, AgentInterface, flag, number, rows, table, text
from homelab.clients.proxmox.ssh_transport import Ssh, output
from homelab.clients.proxmox.tls import fingerprints_in
from homelab.clients.proxmox.transport import Params, TargetUnreachable, node_of
from homelab.clients.ssh.shell import Result, Shell
from homelab.errors import (
    ChangedIdentity,
    HomelabError,
    Misunderstood,
    NodeFailed,
    NoNodeReached,
    NotThere,
    Refused,
    Unreachable,
)
from homelab.model import (
    CONSOLE_TASKS,
    CREATE_TASKS,
    BridgeState,
    HostStatus,
    Member,
    Resources,
    StorageState,
    TagRules,
    TaskRow,
    VmConfig,
    VmFacts,
    VmRow,
    VmStatus,
    VolumeRow,
)
from homelab.runtime import safe_json
from homelab.runtime.clock import Clock, Wait, wait_for
from homelab.runtime.thread_pool import Workers

NOT_IMPLEMENTED = 501
ROOT_CA = "pve-root-ca.pem"
FIREWALL_LISTS = {"rules": "rules", "aliases": "aliases", "IP sets": "ipset"}
"""The lists of a VM's firewall configuration: the name to report, and the last part of the API path."""
LIST_FIREWALL_FILES = ("ls", "/etc/pve/firewall")
LIST_INTERFACES = ("ip", "-j", "address", "show")
Answer = TypeVar("Answer")
CACHE_S = 1.0
"""Short, because permissions may change during a run, for example while an image is downloaded."""
STORAGES_TIMEOUT_S = 120
"""Proxmox tries each NFS and CIFS share for up to 10 s, one after the other."""


class Reads:
    """Reads go to the node itself; if it is unreachable, to any other node, which forwards them."""

    def __init__(self, links: Mapping[str, Link], clock: Clock, record: Record = unrecorded) -> None:
        """`links` are keyed by the node's Proxmox name; `record` logs each write, so that a later run can finish it."""
        self.links = links
        self._clock = clock
        self._record = record
        self._cache: dict[tuple[str, ...], tuple[float, Any]] = {}

    def link(self, node: str) -> Link:
        """Raises Unreachable for a node without a link."""
        if node not in self.links:
            raise Unreachable(f"node {node}", "it is not reached from here", f"add {node} as NODE_n to .env")
        return self.links[node]

    def uses_ssh(self, node: str) -> bool:
        """Does the next request to the node go over SSH, not to the API?"""
        return self.link(node).uses_ssh

    def is_slow(self) -> bool:
        """Does any node use SSH? A `pvesh` command takes seconds, an API request milliseconds."""
        return any(link.uses_ssh for link in self.links.values())

    def root(self, node: str) -> Ssh:
        """A root SSH connection to the node. Raises Unreachable."""
        return self.link(node).root

    def login(self, node: str) -> str:
        """See Ssh.login; the node need not be in `.env`."""
        return self.links[node].login if node in self.links else f"ssh root@{node}"

    def has_root(self, node: str) -> bool:
        """Can we log in to the node as root over SSH?"""
        try:
            self.root(node)
        except HomelabError:
            return False
        return True

    def cluster_identity(self) -> str:
        """The fingerprint of the cluster's own CA (pve-root-ca.pem), or an empty string if there is none."""
        node = next(iter(self.links), "")
        if node and self.uses_ssh(node):
            found = output(self.root(node), ["cat", f"/etc/pve/{ROOT_CA}"], good=(0, 1))
            return next(iter(fingerprints_in(found)), "")
        listed = rows(self._read(node, f"/nodes/{node}/certificates/info"), "certificates")
        return next((text(row, "fingerprint") for row in listed if text(row, "filename") == ROOT_CA), "")

    def members(self) -> tuple[Member, ...]:
        """All nodes of the cluster, including those that are offline."""
        return parsers.cluster_status(self._read("", "/cluster/status")).members

    def member_names(self) -> frozenset[str]:
        return frozenset(member.name for member in self.members())

    def resources(self) -> Resources:
        """VMs, containers and pools in one request."""
        data = self._read("", "/cluster/resources")
        return Resources(parsers.cluster_vms(data), parsers.pools(data))

    def cluster_vms(self) -> tuple[VmRow, ...]:
        """VMs and containers that the token may see. A VM that was just created may have no name here yet."""
        return parsers.cluster_vms(self._read("", "/cluster/resources", {"type": "vm"}))

    def offline_vms(self, node: str) -> tuple[VmRow, ...]:
        """VMs of an offline node with name and UUID, read from /etc/pve on another node over SSH."""
        folder = f"/etc/pve/nodes/{node}/qemu-server"
        root = self._any_root()
        listed = output(root, ["ls", folder]).split()
        files = [posixpath.join(folder, name) for name in listed if name.endswith(".conf")]
        if not files:
            return ()
        vmids = {file: parsers.vmid({"vmid": posixpath.basename(file).removesuffix(".conf")}) for file in files}
        values: dict[str, dict[str, str]] = {file: {} for file in files}
        # with /dev/null as a second file, grep prints file names even if there is only one config
        command = ["grep", "-a", "-e", "^name:", "-e", "^smbios1:", "-e", "^template:", *files, "/dev/null"]
        for line in output(root, command, good=(0, 1)).splitlines():
            file, key, value = line.split(":", 2)
            values[file].setdefault(key, value.strip())  # the current settings come before those of snapshots
        configs = {vmid: VmConfig(values[file], "") for file, vmid in vmids.items()}
        return tuple(VmRow(vmid, node, config.name, uuid=config.uuid) for vmid, config in configs.items())

    def host(self, node: str) -> HostStatus:
        return parsers.host_status(self._read(node, f"/nodes/{node}/status"))

    def host_time(self, node: str) -> int:
        """The node's clock, in Unix seconds."""
        return number(table(self._read(node, f"/nodes/{node}/time"), "node time"), "time")

    def name_servers(self, node: str) -> tuple[str, ...]:
        """Those that the node asks, and new VMs without CLOUD_NAMESERVER."""
        shown = table(self._read(node, f"/nodes/{node}/dns"), "node DNS")
        return tuple(filter(None, (text(shown, f"dns{number}") for number in (1, 2, 3))))

    def vms(self, node: str) -> tuple[VmRow, ...]:
        return parsers.node_vms(self._read(node, f"/nodes/{node}/qemu"), node)

    def vm_status(self, node: str, vmid: int) -> VmStatus:
        """Raises NotThere if the node has no such VM."""
        return parsers.vm_status(self._read(node, f"/nodes/{node}/qemu/{vmid}/status/current"))

    def vm_config(self, node: str, vmid: int, *, is_current: bool = False) -> VmConfig:
        """The config including pending changes, or without them if `is_current`. Raises NotThere as vm_status does."""
        params: Params | None = {"current": 1} if is_current else None
        return parsers.vm_config(self._read(node, f"/nodes/{node}/qemu/{vmid}/config", params))

    def vm(self, node: str, vmid: int) -> VmFacts:
        """Its status and config as they are now. Raises NotThere as vm_status does."""
        return VmFacts(node, vmid, self.vm_status(node, vmid), self.vm_config(node, vmid))

    def memory_from_boot(self, row: VmRow) -> int:
        """The memory in bytes of a guest that starts when its host boots, else 0. Raises NotThere as vm_status does.

        A template never starts, though it keeps onboot=1 of the VM that it was made from.
        """
        if not row.is_container:
            config = self.vm_config(row.node, row.vmid)
            return config.memory_bytes if config.starts_on_boot and not config.is_template else 0
        config_of = table(self._read(row.node, f"/nodes/{row.node}/lxc/{row.vmid}/config"), "container")
        return row.memory_bytes if flag(config_of, "onboot") and not flag(config_of, "template") else 0

    def network_settings(self, row: VmRow) -> Mapping[str, str]:
        """Name, template flag and network settings from a guest's config. Raises NotThere as vm_status does."""
        kind = "lxc" if row.is_container else "qemu"
        config = table(self._read(row.node, f"/nodes/{row.node}/{kind}/{row.vmid}/config"), "config")
        return {
            key: text(config, key) for key in config if re.fullmatch(r"(net|ipconfig)\d+|name|hostname|template", key)
        }

    def has_snapshots(self, node: str, vmid: int) -> bool:
        found = rows(self._read(node, f"/nodes/{node}/qemu/{vmid}/snapshot"), "snapshots")
        return any(text(row, "name") != "current" for row in found)

    def own_firewall(self, node: str, vmid: int) -> tuple[str, ...]:
        """What is configured in the VM's firewall: `rules`, `aliases`, `IP sets`, and the names of options."""
        if self._lacks_firewall_file(node, vmid):
            return ()
        path = f"/nodes/{node}/qemu/{vmid}/firewall"
        with Workers() as pool:
            asked = {what: pool.submit(self._optional, node, f"{path}/{name}") for what, name in FIREWALL_LISTS.items()}
            options = table(self._read(node, f"{path}/options"), "firewall options")
        lists = [what for what, found in asked.items() if found.result()]
        given = sorted(key for key in options if key != "digest" and (key != "enable" or flag(options, key)))
        return (*lists, *given)

    def _lacks_firewall_file(self, node: str, vmid: int) -> bool:
        """Over SSH, one `ls` saves four starts of `pvesh`. False if it cannot be told."""
        with suppress(HomelabError):
            return self.uses_ssh(node) and f"{vmid}.fw" not in output(self.root(node), LIST_FIREWALL_FILES).split()
        return False

    def replication_jobs(self, node: str, vmid: int) -> tuple[str, ...]:
        """IDs of the VM's replication jobs, such as `100-0`."""
        jobs = self._optional(node, "/cluster/replication")
        return tuple(text(job, "id") for job in jobs if text(job, "guest") == str(vmid))

    def backup_jobs(self) -> tuple[parsers.BackupJob, ...]:
        return parsers.backup_jobs(self._read("", "/cluster/backup"))

    def vm_acl_paths(self, vmid: int) -> tuple[str, ...]:
        """`/vms/VMID`, once for each ACL entry on exactly that path."""
        entries = self._optional("", "/access/acl")
        return tuple(text(entry, "path") for entry in entries if text(entry, "path") == f"/vms/{vmid}")

    def storages(self, node: str) -> tuple[StorageState, ...]:
        return parsers.storages(self._read(node, f"/nodes/{node}/storage", timeout_s=STORAGES_TIMEOUT_S), node)

    def is_sparse(self, node: str, storage: str) -> bool:
        """Is a ZFS pool thin-provisioned? Any node knows; it is asked itself, so that no other one can hold it up."""
        found = rows(self._read(node, "/storage", {"type": "zfspool"}), "GET /storage")
        return any(flag(row, "sparse") for row in found if text(row, "storage") == storage)

    def all_storages(self, node: str) -> tuple[StorageState, ...]:
        """The node's storages, including those hidden from the API token; read as root over SSH on any node."""
        return parsers.storages(self._any_root().call("GET", f"/nodes/{node}/storage"), node)

    def storage_content(
        self, node: str, storage: str, *, content: str = "", vmid: int | None = None
    ) -> tuple[VolumeRow, ...]:
        """The storage's volumes, optionally only of one content type (`import`, `iso`, `images`) or one VM."""
        params: Params = {key: value for key, value in (("content", content), ("vmid", vmid)) if value}
        return parsers.volumes(self._read(node, f"/nodes/{node}/storage/{storage}/content", params), storage)

    def disk_bytes(self, node: str, volume: str) -> int:
        """The virtual disk size of an image; 0 if Proxmox reports only the file size."""
        storage = volume.partition(":")[0]
        path = f"/nodes/{node}/storage/{storage}/content/{volume}"
        seen = table(self._read(node, path), "volume")
        is_disk = ":import/" in volume or text(seen, "format") == "qcow2"
        return number(seen, "size", 0) if is_disk else 0

    def bridges(self, node: str) -> tuple[BridgeState, ...]:
        return parsers.bridges(self._read(node, f"/nodes/{node}/network", {"type": "any_bridge"}), node)

    def tasks(
        self, node: str, *, vmid: int | None = None, kind: str = "", limit: int = 50, is_active: bool = False
    ) -> tuple[TaskRow, ...]:
        """Finished tasks, newest first; with `is_active` only running ones, without open consoles."""
        params: dict[str, str | int] = {"limit": limit}
        if vmid is not None:
            params["vmid"] = vmid
        if kind:
            params["typefilter"] = kind
        if is_active:
            params["source"] = "active"
        found = parsers.tasks(self._read(node, f"/nodes/{node}/tasks", params), node)
        return tuple(
            task for task in found if not is_active or (task.end_time is None and task.kind not in CONSOLE_TASKS)
        )

    def is_running(self, node: str, upid: str) -> bool:
        """Is the task still running? A task that Proxmox no longer knows is not."""
        try:
            seen = table(self._read(node, f"/nodes/{node}/tasks/{upid}/status"), "task status")
        except Refused:
            return False
        return text(seen, "status") == "running"

    def task_log(self, node: str, upid: str) -> tuple[str, ...]:
        """The first 500 lines of a task's log."""
        found = rows(self._read(node, f"/nodes/{node}/tasks/{upid}/log", {"limit": 500}), "task log")
        return tuple(text(row, "t") for row in found)

    def next_vmid(self) -> int:
        """The lowest free VMID. It is not reserved."""
        return parsers.vmid({"nextid": self._read("", "/cluster/nextid")}, "nextid")

    def _read(self, node: str, path: str, params: Params | None = None, timeout_s: float = 30) -> Any:
        """GET from the node itself, else through any other node. An empty `node` means any."""
        links = sorted(self.links.values(), key=lambda link: link.node != node)
        return self._read_through(links, path, params, timeout_s)

    def _read_through(
        self, links: Sequence[Link], path: str, params: Params | None = None, timeout_s: float = 30
    ) -> Any:
        """GET through the first link that works.

        If the node that `path` is about shows a changed certificate or host key, the request fails: another node would
        forward it to the same suspicious machine.
        """
        failure: HomelabError = NoNodeReached(f"GET {path}")
        for link in links:
            try:
                return link.call("GET", path, params, timeout_s=timeout_s)
            except Refused as error:
                if not lacks_cluster_files(error):
                    raise
                failure = Refused(error.what, error.why, f"on {link.node}: {error.cure}", status=error.status)
                if node_of(path) == link.node:
                    raise failure from error
            except TargetUnreachable as error:
                raise error from failure
            except ChangedIdentity as error:
                if path.startswith(f"/nodes/{link.node}/"):
                    raise
                failure = error
            except Unreachable as error:
                failure = error
        raise failure

    def _optional(self, node: str, path: str) -> list[parsers.Row]:
        """A list from an endpoint that some Proxmox versions lack; empty there."""
        try:
            return list(rows(self._read(node, path), f"GET {path}"))
        except Refused as error:
            if error.status == NOT_IMPLEMENTED:
                return []
            raise

    def _any_root(self) -> Ssh:
        """A root SSH connection to the first node that accepts one."""
        failure: Unreachable = NoNodeReached("SSH to a node")
        for link in self.links.values():
            try:
                return link.root
            except Unreachable as error:
                failure = error
        raise failure

    # --- permissions of the API token, from links that use it: root over SSH is allowed everything ---------

    def release(self, node: str) -> str:
        """The Proxmox VE release, such as `8.4`. Needs no privileges."""
        return self._cached(lambda: text(table(self._read(node, "/version"), "version"), "release"), "release", node)

    def sees_all_vms(self) -> bool:
        """Does a list of VMs show every VM? True with VM.Audit on /vms, or if all links use root over SSH. Not cached.

        One link with the API token is enough to need VM.Audit, since any link may deliver the list.
        """
        is_root = bool(self.links) and not self._token_links()
        return is_root or self._permissions("/vms").get("VM.Audit") == 1

    def disks_of_vm(self, node: str, storage: str, vmid: int) -> tuple[VolumeRow, ...] | None:
        """The disks with this VMID on a storage, of a deleted VM too; None if they may be hidden.

        Proxmox hides them from a token without Datastore.Audit there and VM.Config.Disk on the VM. Then they are read
        as root over SSH.
        """
        found = _disks(self.storage_content(node, storage, vmid=vmid), vmid)
        if found or node not in self.links or self.uses_ssh(node):
            return found
        path = f"/nodes/{node}/storage/{storage}/content"
        try:
            needed = {f"/storage/{storage}": "Datastore.Audit", f"/vms/{vmid}": "VM.Config.Disk"}
            if all(name in self.granted(where, node=node) for where, name in needed.items()):
                return found
            return _disks(parsers.volumes(self.root(node).call("GET", path, {"vmid": vmid}), storage), vmid)
        except HomelabError:
            return None

    def missing_disks(self, node: str, vmid: int, volumes: Sequence[str]) -> tuple[str, ...] | None:
        """Those of a VM's disks that their storage does not list; None if unknown.

        It lists them by the VMID in their names, which is another one for a volume of a CSI driver.
        """
        places = {(volume.partition(":")[0], _owner(volume) or vmid) for volume in volumes}
        found = []
        for place in places:
            try:
                found.append(self.disks_of_vm(node, *place))
            except Refused as error:
                if not is_unknown_storage(error):  # a storage that was removed lists nothing
                    raise
        if None in found:
            return None
        there = {_volume_name(row.volume) for rows in found for row in rows or ()}
        return tuple(volume for volume in volumes if _volume_name(volume) not in there)

    def granted(self, path: str, *, node: str = "") -> Mapping[str, int]:
        """The token's privileges on a path. The value is 1 if the privilege also applies to the paths below.

        Every node gives the same answer; asking `node` first spreads the load.
        """
        return self._cached(lambda: self._permissions(path, node), "permissions", path)

    def _permissions(self, path: str, node: str = "") -> Mapping[str, int]:
        data = table(self._with_token("/access/permissions", {"path": path}, node), "permissions")
        found = table(data.get(path, {}), "permissions")
        return {name: number(found, name) for name in found}

    def tag_rules(self) -> TagRules:
        """Which tags may be set. Without Sys.Audit on / Proxmox returns only the list of allowed tags."""
        return self._cached(self._tag_rules, "tag rules")

    def _tag_rules(self) -> TagRules:
        data = table(self._with_token("/cluster/options"), "cluster options")
        access = table(data.get("user-tag-access") or {}, "user-tag-access")
        return TagRules(
            text(access, "user-allow") or "free",
            _names(data, "allowed-tags"),
            _names(data, "registered-tags"),
        )

    def _cached(self, read: Callable[[], Answer], *key: str) -> Answer:
        """The answer for `key` if it is younger than CACHE_S, else a new one. Errors are not cached."""
        now = self._clock.now()
        read_at, answer = self._cache.get(key, (now - CACHE_S, None))
        if now - read_at >= CACHE_S:
            answer = read()
            self._cache[key] = now, answer
        return cast(Answer, answer)

    def _token_links(self) -> list[Link]:
        return [link for link in self.links.values() if not link.uses_ssh]

    def _with_token(self, path: str, params: Params | None = None, node: str = "") -> Any:
        return self._read_through(sorted(self._token_links(), key=lambda link: link.node != node), path, params)

    # --- the guest agent; all raise Refused while it does not run ------------------------------------------

    def agent_interfaces(self, node: str, vmid: int) -> tuple[AgentInterface, ...]:
        """All network interfaces of the guest, including `lo`."""
        path = f"/nodes/{node}/qemu/{vmid}/agent/network-get-interfaces"
        return parsers.agent_interfaces(self._read(node, path))

    def agent_file_systems(self, node: str, vmid: int) -> tuple[AgentFileSystem, ...]:
        """Those of the guest that are on a disk."""
        return parsers.agent_file_systems(self._read(node, f"/nodes/{node}/qemu/{vmid}/agent/get-fsinfo"))

    def agent_file_read(self, node: str, vmid: int, path: str) -> str:
        """The content of a text file in the guest, cut off at 16 MiB."""
        data = self._read(node, f"/nodes/{node}/qemu/{vmid}/agent/file-read", {"file": path})
        return text(table(data, "guest agent, file-read"), "content")

    def agent_exec(self, node: str, vmid: int, command: Sequence[str], *, timeout_s: float = 30) -> Result:
        """Run a program in the guest as root and wait for it. A non-zero exit code does not raise.

        The call is not recorded, so a caller that changes something must check the result itself. Raises TimedOut if
        the program still runs, Misunderstood if the agent truncated its output.
        """
        what = f"the guest agent of VM {vmid} on {node}, running {command[0]}"
        path = f"/nodes/{node}/qemu/{vmid}/agent/exec"
        pid = number(table(self.link(node).call("POST", path, {"command": list(command)}), what), "pid")
        ended = wait_for(
            lambda: table(self._read(node, f"{path}-status", {"pid": pid}), what),
            lambda seen: flag(seen, "exited"),
            Wait(what, timeout_s, self._clock, f"on {node}: qm guest exec-status {vmid} {pid}"),
            describe=lambda _: "it still runs",
        )
        if flag(ended, "out-truncated"):
            raise Misunderstood(what, "its output is longer than the guest agent keeps")
        output = text(ended, "out-data")
        return Result(number(ended, "exitcode", -1), output, text(ended, "err-data"), output.encode())

    def jump_host(self, node: str, bridge: str) -> Shell:
        """The SSH connection to a node, to be used as jump host to guests on `bridge`.

        Raises HomelabError if SSH fails, sshd forbids forwarding, or the bridge has no IPv6 link-local address.
        """
        root = self.root(node)
        listed = interfaces_in(output(root, LIST_INTERFACES))
        # a bridge without ports has no address before its first guest
        setting = f"/proc/sys/net/ipv6/conf/{bridge}/disable_ipv6"
        if (
            not any(one.name == bridge and any(map(is_link_local, one.addresses)) for one in listed)
            and output(root, ["cat", setting], good=(0, 1)).strip() != "0"
        ):
            cure = f"on {node}: sysctl -w net.ipv6.conf.{bridge}.disable_ipv6=0"
            raise NodeFailed(f"{node} has no IPv6 on {bridge}", "which it needs to reach guests there", cure)
        return root.jump()


GONE = "(gone)"
OfflineVms = dict[str, tuple[VmRow, ...] | HomelabError]
"""The VMs of nodes that are off, by node, or why they cannot be read."""


def identified(pve: Reads, row: VmRow, offline: OfflineVms) -> VmRow | None:
    """The row with the VM's name and system UUID, also if its node is off; None if the VM is gone.

    `offline` keeps what was read of such nodes, for the next call.
    """
    if row.node not in offline:
        try:
            config = pve.vm_config(row.node, row.vmid)
            return row._replace(name=config.name, uuid=config.uuid)
        except NotThere:
            return None
        except HomelabError:
            try:
                offline[row.node] = pve.offline_vms(row.node)
            except HomelabError as error:
                offline[row.node] = error
    found = offline[row.node]
    if isinstance(found, HomelabError):
        raise found
    return next((one for one in found if one.vmid == row.vmid), None)


def with_name(pve: Reads, row: VmRow, offline: OfflineVms) -> VmRow:
    """The row with the VM's name, which the cluster's list lacks at first, and for VMs whose node is off.

    It is still empty while the VM is being made, and GONE if there is no such VM any more.
    """
    if row.name or row.is_container:
        return row
    found = identified(pve, row, offline)
    return row._replace(name=found.name if found else GONE)


def creation_task(pve: Reads, node: str, guests: Iterable[VmRow] = ()) -> tuple[str, TaskRow] | None:
    """A VM that is being made, with its node: on `node`, or where one of the guests has no name yet.

    Until that task ends, it may turn out to be any VM, such as one that is restored on another node than before.
    """
    places = {row.node for row in guests if not (row.name or row.is_container)} - {node}
    online = {member.name for member in pve.members() if member.is_online} if places else set()
    for place in (node, *sorted(places & online)):
        for task in pve.tasks(place, is_active=True):
            if task.kind in CREATE_TASKS:
                return place, task
    return None


def _disks(rows: Sequence[VolumeRow], vmid: int) -> tuple[VolumeRow, ...]:
    """Only the VM's disks: no backups, and no files that belong to no VM."""
    return tuple(row for row in rows if row.vmid == vmid and row.content == "images")


def _volume_name(volume: str) -> str:
    """`vm-100-disk-0.raw` of `local:100/vm-100-disk-0.raw`, also behind a linked clone's parent."""
    return re.split("[:/]", volume)[-1]


def _owner(volume: str) -> int:
    """100 for `local:100/vm-100-disk-0.raw`; 0 if the name does not say."""
    found = re.match(r"(?:vm|base)-(\d+)-", _volume_name(volume))
    return int(found[1]) if found else 0


def _names(row: Mapping[str, Any], key: str) -> frozenset[str]:
    found = row.get(key) or []
    return frozenset(map(str, found)) if isinstance(found, list) else frozenset(text(row, key).split(";"))


def is_link_local(address: str) -> bool:
    """Is it an IPv6 link-local address (fe80::/10)?"""
    return address.lower().startswith(("fe8", "fe9", "fea", "feb"))


def interfaces_in(printed: str) -> tuple[AgentInterface, ...]:
    """Parse the output of LIST_INTERFACES; empty if it is not valid. Format: ip-address(8)."""
    try:
        rows: Any = safe_json.read(printed)
        return tuple(
            AgentInterface(
                str(row["ifname"]),
                str(row.get("address", "")).upper(),
                tuple(str(one["local"]) for one in row["addr_info"] if "local" in one),
            )
            for row in rows
        )
    except (ValueError, TypeError, KeyError, AttributeError):
        return ()

"""Reads the VMs and containers: their lists, status and configuration, and what their guest agents report."""

import posixpath
import re
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from typing import Any, TypeVar

from homelab.clients.proxmox import parsers
from homelab.clients.proxmox.errors import is_missing_guest_file
from homelab.clients.proxmox.parsers import (
    AgentFileSystem,
    AgentInterface,
    expect_list,
    expect_object,
    get_bool,
    get_text,
)
from homelab.clients.proxmox.queries.routes import Routes, Value
from homelab.clients.proxmox.ssh_transport import node_command_error
from homelab.clients.proxmox.transport import Params
from homelab.clients.ssh import checked
from homelab.errors import Failed
from homelab.model import Resources, VmConfig, VmFacts, VmRow, VmStatus
from homelab.model.proxmox import ABANDONED_NAME
from homelab.runtime.thread_pool import ThreadPool

FIREWALL_LISTS = {"rules": "rules", "aliases": "aliases", "IP sets": "ipset"}
"""The lists of a VM's firewall configuration: the name to report, and the last part of the API path."""
LIST_FIREWALL_FILES = ("ls", "/etc/pve/firewall")
Other = TypeVar("Other")


class VmQueries(Routes):
    listed_vms: tuple[VmRow, ...] = ()
    """The guests that `resources` returned last."""
    abandoned: frozenset[tuple[str, int]] = frozenset()
    """The node and VMID of each VM that the listings show as ABANDONED_NAME."""

    def resources(self) -> Resources:
        """Return the VMs, containers, pools and storages, using a single request."""
        data = self._read("", "/cluster/resources")
        guests = self._list_guests(data)
        self.listed_vms = guests
        return Resources(guests, parsers.parse_pools(data), parsers.parse_storage_usage(data))

    def cluster_vms(self) -> tuple[VmRow, ...]:
        """Return the VMs and containers that the token may see. A newly created VM may not have a name here yet."""
        return self._list_guests(self._read("", "/cluster/resources"))

    def _list_guests(self, resources: Any) -> tuple[VmRow, ...]:
        """Return the listed guests. Without pvestatd, VMs seem to be nameless and off, so their host is asked."""
        from_hosts: dict[int, VmRow] = {}
        for host in parsers.parse_hosts_without_statistics(resources):
            with suppress(Failed):
                from_hosts |= {row.vmid: row for row in self.vms(host)}

        guests = []
        for row in parsers.parse_cluster_vms(resources):
            known = from_hosts.get(row.vmid, row)
            guests.append(row._replace(name=known.name, memory_bytes=known.memory_bytes, is_running=known.is_running))
        return self._mark_abandoned(guests)

    def _mark_abandoned(self, rows: Iterable[VmRow]) -> tuple[VmRow, ...]:
        return tuple(
            row._replace(name=ABANDONED_NAME) if (row.node, row.vmid) in self.abandoned else row for row in rows
        )

    def offline_vm_config(self, node: str, vmid: int) -> VmConfig:
        """Return the config of a VM on an offline node, read from /etc/pve on another node over SSH."""
        file = f"/etc/pve/nodes/{node}/qemu-server/{vmid}.conf"
        return parsers.parse_vm_config_file(checked.output(self._any_root(), ["cat", file], node_command_error))

    def offline_vms(self, node: str) -> tuple[VmRow, ...]:
        """Return the VMs of an offline node with their names and UUIDs, read from /etc/pve on another node over SSH."""
        config_dir = f"/etc/pve/nodes/{node}/qemu-server"
        root = self._any_root()
        file_names = checked.output(root, ["ls", config_dir], node_command_error).split()
        files = [posixpath.join(config_dir, name) for name in file_names if name.endswith(".conf")]
        if not files:
            return ()

        vmids = {file: parsers.get_vmid({"vmid": posixpath.basename(file).removesuffix(".conf")}) for file in files}
        values: dict[str, dict[str, str]] = {file: {} for file in files}
        # with /dev/null as a second file, grep prints file names even if there is only one config
        command = ["grep", "-a", "-e", "^name:", "-e", "^smbios1:", "-e", "^template:", *files, "/dev/null"]
        for line in checked.output(root, command, node_command_error, accept=checked.exit_codes(1)).splitlines():
            file, key, value = line.split(":", 2)
            values[file].setdefault(key, value.strip())  # the current settings come before those of snapshots

        configs = {vmid: VmConfig(values[file], "") for file, vmid in vmids.items()}
        return tuple(VmRow(vmid, node, config.name, uuid=config.uuid) for vmid, config in configs.items())

    def vms(self, node: str) -> tuple[VmRow, ...]:
        return self._mark_abandoned(parsers.parse_node_vms(self._read(node, f"/nodes/{node}/qemu"), node))

    def vm_status(self, node: str, vmid: int) -> VmStatus:
        """Return the VM's current status. Raises NotThere if the node has no such VM."""
        status = parsers.parse_vm_status(self._read(node, f"/nodes/{node}/qemu/{vmid}/status/current"))
        if any(row.is_ha_resource and row.vmid == vmid for row in self.listed_vms):
            return status._replace(is_ha_managed=True)  # in the state `ignored`, a resource reports `managed: 0`
        return status

    def vm_config(self, node: str, vmid: int, *, is_current: bool = False) -> VmConfig:
        """Return the VM's config, including pending changes unless `is_current`.

        Raises NotThere if there is no such VM.
        """
        params: Params | None = {"current": 1} if is_current else None
        return parsers.parse_vm_config(self._read(node, f"/nodes/{node}/qemu/{vmid}/config", params))

    def vm(self, node: str, vmid: int) -> VmFacts:
        """Return the VM's current status and config. Raises NotThere if the node has no such VM."""
        status, config = self._read_both(lambda: self.vm_status(node, vmid), lambda: self.vm_config(node, vmid))
        return VmFacts(node, vmid, status, config)

    def current_and_pending_config(self, node: str, vmid: int) -> tuple[VmConfig, VmConfig]:
        """Return the VM's config without and with its pending changes. Raises NotThere if there is no such VM."""
        return self._read_both(lambda: self.vm_config(node, vmid, is_current=True), lambda: self.vm_config(node, vmid))

    def _read_both(self, first: Callable[[], Value], second: Callable[[], Other]) -> tuple[Value, Other]:
        """Return the results of two reads, which run in parallel only if requests are slow."""
        if not self.uses_ssh_anywhere():
            return first(), second()
        with ThreadPool() as pool:
            first_result = pool.submit(first)
            second_result = pool.submit(second)
        return first_result.result(), second_result.result()

    def autostart_memory_bytes(self, row: VmRow) -> int:
        """Return the memory in bytes of a guest that starts when its host boots, or 0 for any other guest.

        A template never starts, although it keeps onboot=1 from the VM that it was created from. Raises NotThere if the
        node has no such guest.
        """
        if not row.is_container:
            config = self.vm_config(row.node, row.vmid)
            return config.memory_bytes if config.starts_on_boot and not config.is_template else 0
        container = expect_object(self._read(row.node, f"/nodes/{row.node}/lxc/{row.vmid}/config"), "container")
        return row.memory_bytes if get_bool(container, "onboot") and not get_bool(container, "template") else 0

    def network_settings(self, row: VmRow) -> Mapping[str, str]:
        """Return the name, template flag and network settings of a guest. Raises NotThere if there is no such guest."""
        kind = "lxc" if row.is_container else "qemu"
        config = expect_object(self._read(row.node, f"/nodes/{row.node}/{kind}/{row.vmid}/config"), "config")
        return {
            key: get_text(config, key)
            for key in config
            if re.fullmatch(r"(net|ipconfig)\d+|name|hostname|template", key)
        }

    def has_snapshots(self, node: str, vmid: int) -> bool:
        return bool(self.snapshot_times(node, vmid))

    def snapshot_volumes(self, node: str, vmid: int) -> dict[str, frozenset[str]]:
        """Return the volumes that each of the VM's snapshots contains, by snapshot name."""
        volumes = {}
        for name in sorted(self.snapshot_times(node, vmid)):
            data = self._read(node, f"/nodes/{node}/qemu/{vmid}/config", {"snapshot": name})
            volumes[name] = frozenset(drive.volume for drive in parsers.parse_vm_config(data).drives)
        return volumes

    def snapshot_times(self, node: str, vmid: int) -> dict[str, int]:
        """Return when each of the VM's snapshots was taken, in Unix seconds, by its name."""
        snapshots = expect_list(self._read(node, f"/nodes/{node}/qemu/{vmid}/snapshot"), "snapshots")
        times = {get_text(row, "name"): parsers.get_int(row, "snaptime", 0) for row in snapshots}
        return {name: time for name, time in times.items() if name != "current"}

    def firewall_settings(self, node: str, vmid: int) -> tuple[str, ...]:
        """Return what the VM's firewall has configured: `rules`, `aliases`, `IP sets`, and the names of options."""
        if self._lacks_firewall_file(node, vmid):
            return ()

        path = f"/nodes/{node}/qemu/{vmid}/firewall"
        with ThreadPool() as pool:
            requests = {
                label: pool.submit(self._read_optional, node, f"{path}/{name}")
                for label, name in FIREWALL_LISTS.items()
            }
            options = expect_object(self._read(node, f"{path}/options"), "firewall options")

        lists = [label for label, request in requests.items() if request.result()]
        # `digest` is not an option, and `enable` counts only if it turns the firewall on.
        option_names = sorted(key for key in options if key != "digest" and (key != "enable" or get_bool(options, key)))
        return (*lists, *option_names)

    def _lacks_firewall_file(self, node: str, vmid: int) -> bool:
        """Return True if the VM is known to have no firewall file. Over SSH, one `ls` saves four `pvesh` commands."""
        with suppress(Failed):
            return (
                self.uses_ssh(node)
                and f"{vmid}.fw" not in checked.output(self.root(node), LIST_FIREWALL_FILES, node_command_error).split()
            )
        return False

    def replication_jobs(self, node: str, vmid: int) -> tuple[str, ...]:
        """Return the IDs of the VM's replication jobs, such as `100-0`."""
        jobs = self._read_optional(node, "/cluster/replication")
        return tuple(get_text(job, "id") for job in jobs if get_text(job, "guest") == str(vmid))

    def is_replicating(self, node: str, vmid: int) -> bool:
        """Return whether a replication job of the VM is running. It has no task, but its status has a process ID."""
        jobs = self._read_optional(node, f"/nodes/{node}/replication") if self.replication_jobs(node, vmid) else ()
        return any(get_text(job, "guest") == str(vmid) and "pid" in job for job in jobs)

    def vm_acl_paths(self, vmid: int) -> tuple[str, ...]:
        """Return `/vms/VMID` once for each ACL entry on exactly that path."""
        entries = self._read_optional("", "/access/acl")
        return tuple(get_text(entry, "path") for entry in entries if get_text(entry, "path") == f"/vms/{vmid}")

    def next_vmid(self) -> int:
        """Return the lowest free VMID, without reserving it."""
        return parsers.get_vmid({"nextid": self._read("", "/cluster/nextid")}, "nextid")

    # --- the guest agent; these methods raise Refused if it is not running ---------------------------------

    def agent_interfaces(self, node: str, vmid: int) -> tuple[AgentInterface, ...]:
        """Return all network interfaces of the guest, including `lo`."""
        path = f"/nodes/{node}/qemu/{vmid}/agent/network-get-interfaces"
        return parsers.parse_agent_interfaces(self._read(node, path))

    def agent_file_systems(self, node: str, vmid: int) -> tuple[AgentFileSystem, ...]:
        """Return the guest's disk-backed file systems."""
        return parsers.parse_agent_file_systems(self._read(node, f"/nodes/{node}/qemu/{vmid}/agent/get-fsinfo"))

    def agent_is_frozen(self, node: str, vmid: int) -> bool:
        """Return whether the agent has frozen the guest's file systems."""
        data = self.link(node).call("POST", f"/nodes/{node}/qemu/{vmid}/agent/fsfreeze-status")
        return bool(parsers.parse_agent_result(data) == "frozen")

    def agent_file_read(self, node: str, vmid: int, path: str) -> str:
        """Return the content of a text file in the guest, truncated at 16 MiB."""
        data = self._read(node, f"/nodes/{node}/qemu/{vmid}/agent/file-read", {"file": path})
        return get_text(expect_object(data, "guest agent, file-read"), "content")

    def agent_file_read_if_exists(self, node: str, vmid: int, path: str) -> str | None:
        """Return the content of a text file in the guest, or None if the agent reports that it does not exist."""
        try:
            return self.agent_file_read(node, vmid, path)
        except Failed as error:
            if is_missing_guest_file(error):
                return None
            raise

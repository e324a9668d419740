"""Reads the cluster and its hosts, with their networks, tasks and backup jobs."""

from homelab.clients.certificates import hash_public_key
from homelab.clients.proxmox import parsers
from homelab.clients.proxmox.errors import NO_QUORUM
from homelab.clients.proxmox.interfaces import LIST_INTERFACES, is_link_local, parse_interfaces
from homelab.clients.proxmox.parsers import expect_list, expect_object, get_int, get_text
from homelab.clients.proxmox.queries.routes import Routes
from homelab.clients.proxmox.ssh_transport import node_command_error
from homelab.clients.proxmox.tls import parse_fingerprints
from homelab.clients.proxmox.transport import Params
from homelab.clients.ssh import checked
from homelab.clients.ssh.shell import Shell
from homelab.errors import NodeFailed, Refused, run_hint
from homelab.model import CONSOLE_TASKS, BridgeState, HostStatus, ProxmoxHost, TaskRow

ROOT_CA = "pve-root-ca.pem"


class HostQueries(Routes):
    _backup_jobs: tuple[parsers.BackupJob, ...] | None = None

    def cluster_identity(self) -> tuple[str, str]:
        """Return the hashes of the key and of the certificate of the cluster's own CA, which are empty without one."""
        node = self.any_connected_host
        if node and self.uses_ssh(node):
            pem = checked.output(
                self.root(node), ["cat", f"/etc/pve/{ROOT_CA}"], node_command_error, accept=checked.missing_paths
            )
        else:
            rows = expect_list(self._read(node, f"/nodes/{node}/certificates/info"), "certificates")
            pem = next((get_text(row, "pem") for row in rows if get_text(row, "filename") == ROOT_CA), "")
        if not pem:
            return "", ""
        return hash_public_key(pem), min(parse_fingerprints(pem))

    def members(self) -> tuple[ProxmoxHost, ...]:
        """Return all nodes of the cluster, including those that are offline."""
        return parsers.parse_cluster_status(self._read("", "/cluster/status")).members

    def require_quorum(self, node: str) -> None:
        """Raise NodeFailed unless the node has quorum now. Call this just before draining, stopping or deleting.

        Without quorum, Proxmox still stops a VM and deletes its disks, but can neither start it nor save its config.
        """
        if not parsers.parse_quorum(self._read(node, parsers.QUORUM_PATH)):
            raise NodeFailed(*NO_QUORUM)

    def member_names(self) -> frozenset[str]:
        return frozenset(member.name for member in self.members())

    def release(self, node: str) -> str:
        """Return the Proxmox VE release, such as `8.4`. Needs no privileges."""
        return self._cached(
            lambda: get_text(expect_object(self._read(node, "/version"), "version"), "release"), "release", node
        )

    def host(self, node: str) -> HostStatus:
        return parsers.parse_host_status(self._read(node, f"/nodes/{node}/status"))

    def host_time(self, node: str) -> int:
        """Return the node's current time in Unix seconds."""
        return get_int(expect_object(self._read(node, f"/nodes/{node}/time"), "node time"), "time")

    def name_servers(self, node: str) -> tuple[str, ...]:
        """Return the node's DNS servers, which new VMs also use unless CLOUD_NAMESERVER is set."""
        dns = expect_object(self._read(node, f"/nodes/{node}/dns"), "node DNS")
        return tuple(filter(None, (get_text(dns, f"dns{number}") for number in (1, 2, 3))))

    def cpu_types(self, node: str) -> tuple[str, ...]:
        """Return the names of the CPU types. Custom ones are listed only with the privilege to see them."""
        rows = parsers.expect_list(self._read(node, f"/nodes/{node}/capabilities/qemu/cpu"), "CPU types")
        return tuple(get_text(row, "name") for row in rows)

    def bridges(self, node: str) -> tuple[BridgeState, ...]:
        return parsers.parse_bridges(self._read(node, f"/nodes/{node}/network", {"type": "any_bridge"}), node)

    def vlans(self, node: str) -> tuple[BridgeState, ...]:
        """Return the VLANs in which the node has an interface, each named as in NETWORK_IFACES_n."""
        return parsers.parse_vlans(self._read(node, f"/nodes/{node}/network"), node)

    def jump_host(self, node: str, bridge: str) -> Shell:
        """Return the SSH connection to a node, for use as a jump host to the guests on `bridge`.

        Raises Failed if SSH fails, sshd forbids forwarding, or the bridge has no IPv6 link-local address.
        """
        root = self.root(node)
        interfaces = parse_interfaces(checked.output(root, LIST_INTERFACES, node_command_error))
        has_link_local = any(
            interface.name == bridge and any(map(is_link_local, interface.addresses)) for interface in interfaces
        )

        # A bridge without ports has no address until its first guest starts, so the sysctl is checked too.
        setting = f"/proc/sys/net/ipv6/conf/{bridge}/disable_ipv6"
        if (
            not has_link_local
            and checked.output(root, ["cat", setting], node_command_error, accept=checked.missing_paths).strip() != "0"
        ):
            cure = run_hint(f"To enable IPv6, run this on {node}:", f"sysctl -w net.ipv6.conf.{bridge}.disable_ipv6=0")
            raise NodeFailed(
                f"{node} has no IPv6 on {bridge}", "homelab needs it to reach VMs on that bridge through the host", cure
            )
        return root.jump()

    def tasks(
        self,
        node: str,
        *,
        vmid: int | None = None,
        kind: str = "",
        limit: int = 50,
        is_active: bool = False,
        includes_consoles: bool = False,
    ) -> tuple[TaskRow, ...]:
        """Return finished tasks, newest first. With `is_active`, return running tasks instead.

        An open console is a running task too, but counts only with `includes_consoles`.
        """
        params: dict[str, str | int] = {"limit": limit}
        if vmid is not None:
            params["vmid"] = vmid
        if kind:
            params["typefilter"] = kind
        if is_active:
            params["source"] = "active"
        listed_tasks = parsers.parse_tasks(self._read(node, f"/nodes/{node}/tasks", params), node)
        if not is_active:
            return tuple(listed_tasks)
        running = (task for task in listed_tasks if task.end_time is None)
        return tuple(task for task in running if includes_consoles or task.kind not in CONSOLE_TASKS)

    def is_running(self, node: str, upid: str) -> bool:
        """Return whether the task is still running. A task that Proxmox no longer knows counts as finished."""
        try:
            task_status = expect_object(self._read(node, f"/nodes/{node}/tasks/{upid}/status"), "task status")
        except Refused:
            return False
        return get_text(task_status, "status") == "running"

    def task_log(self, node: str, upid: str, *, limit: int = 500) -> tuple[str, ...]:
        """Return the first `limit` lines of a task's log."""
        lines = expect_list(self._read(node, f"/nodes/{node}/tasks/{upid}/log", {"limit": limit}), "task log")
        return tuple(get_text(row, "t") for row in lines)

    def backup_jobs(self) -> tuple[parsers.BackupJob, ...]:
        """Return the backup jobs. A command reads them only once, because homelab never changes them."""
        if self._backup_jobs is None:
            self._backup_jobs = parsers.parse_backup_jobs(self._read("", "/cluster/backup"))
        return self._backup_jobs

    def schedule_times(self, schedule: str, after: float, count: int) -> list[int]:
        """Return the next times of a job's schedule, in Unix seconds. A schedule that ends may have fewer."""
        params: Params = {"schedule": schedule, "starttime": int(after), "iterations": count}
        rows = expect_list(self._read("", "/cluster/jobs/schedule-analyze", params), "the times of a schedule")
        return [get_int(row, "timestamp") for row in rows]

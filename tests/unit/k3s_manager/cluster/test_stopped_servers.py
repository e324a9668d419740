"""Checks when the servers of a cluster count as stopped."""

from __future__ import annotations

from typing import cast

import pytest

from homelab.clients.proxmox.client import Proxmox
from homelab.errors import Unreachable
from homelab.k3s_manager.cluster.stopped_servers import StoppedServers
from homelab.model import KnownCluster, KnownServer, VmStatus
from unit.builders import vm

CLUSTER = KnownCluster(("ca",), servers=(KnownServer("one", "uuid-1", ()), KnownServer("two", "uuid-2", ())))


class Statuses:
    """A Proxmox client whose VMs all have one status. None means that it is unreachable."""

    def __init__(self, status: str | None) -> None:
        self.status = status
        self.requests = 0

    def vm_status(self, _node: str, _vmid: int) -> VmStatus:
        self.requests += 1
        if self.status is None:
            raise Unreachable("node pve1", "no answer")
        return vm(status=self.status).status


@pytest.mark.parametrize(
    ("cluster", "observed", "current", "are_stopped", "requests"),
    [
        (CLUSTER, ["stopped", "stopped", "running"], "stopped", True, 2),
        (CLUSTER, ["stopped", "stopped"], "running", False, 1),
        (CLUSTER, ["stopped", "stopped"], None, False, 1),
        (CLUSTER, ["stopped", "running"], "stopped", False, 0),
        (CLUSTER, ["stopped"], "stopped", False, 0),
        (None, ["stopped"], "stopped", False, 0),
    ],
    ids=["stopped", "started-since", "unknown", "one-is-running", "one-is-not-a-vm", "no-cluster"],
)
def test_servers_count_as_stopped_only_if_proxmox_confirms_it_for_all_of_them(
    cluster: KnownCluster | None, observed: list[str], current: str | None, are_stopped: bool, requests: int
) -> None:
    pve = Statuses(current)
    servers = StoppedServers(cast(Proxmox, pve))
    vms = [vm({"smbios1": f"uuid=uuid-{number}"}, status=status) for number, status in enumerate(observed, start=1)]

    servers.note(cluster, vms)

    assert (servers.are_still_stopped(), pve.requests) == (are_stopped, requests)


def test_other_vms_are_not_waited_for_once_all_servers_are_found_stopped() -> None:
    servers = StoppedServers(cast(Proxmox, Statuses("stopped")))
    vms = (vm({"smbios1": f"uuid=uuid-{number}"}, status="stopped") for number in (1, 2, 3))

    servers.note(CLUSTER, vms)

    assert servers.are_still_stopped()
    assert [unread.config.uuid for unread in vms] == ["uuid-3"]

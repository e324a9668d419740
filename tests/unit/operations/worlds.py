"""A fake Proxmox and a fake k3s cluster, on which a unit test can run a whole operation."""

import os
from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from types import ModuleType
from typing import Any
from unittest.mock import MagicMock, Mock

import pytest

from homelab.context import Context
from homelab.context.cluster_lock import ClusterLock
from homelab.errors import Unreachable
from homelab.health_checker import VMHealthChecker
from homelab.health_checker.disruption_hazards import checkpoint
from homelab.model import (
    ClusterStatus,
    DeletionRisks,
    Facts,
    K3sFacts,
    NodeFacts,
    ProxmoxHost,
    TaskRow,
    VmConfig,
    VmFacts,
    VmRow,
    VolumeRow,
)
from homelab.model.settings import Config
from homelab.operations import runner
from homelab.planning.disruption.hazards import Evidence
from homelab.report import Report
from homelab.state import vm_notes
from homelab.state.journal import Journal
from support.clock import SteppingClock
from support.output import Text
from unit import builders, contexts
from unit.proxmox_reads import ProxmoxReads

NO_ANSWER = Unreachable("no answer", "connection refused", "Check the network.")


def numbered_vm(number: int, values: dict[str, str] | None = None, **status: Any) -> VmFacts:
    """Build the VM of the block with this number. The first one is `builders.vm()`."""
    vmid = 106 + number
    disks = {slot: builders.VM_CONFIG[slot].replace("vm-107-", f"vm-{vmid}-") for slot in ("scsi0", "ide2")}
    own = {**disks, "smbios1": f"uuid={builders.UUID[:-3]}{vmid}", **(values or {})}
    return builders.vm(own, node=f"pve{number}", vmid=vmid, **status)


def with_notes(vm: VmFacts, **fields: Any) -> VmFacts:
    return vm_notes.as_if_saved(vm, vm_notes.read(vm.config)._replace(**fields))


def k3s_with_servers(*vms: VmFacts) -> K3sFacts:
    """Build a cluster whose Ready servers are these VMs. The address of each ends with its VMID."""
    nodes = (
        builders.k3s_node(vm.config.name, system_uuid=vm.config.uuid, addresses=(f"192.0.2.{vm.vmid}",)) for vm in vms
    )
    return K3sFacts(is_wanted=True, nodes=tuple(nodes))


@dataclass
class FakeProxmox(ProxmoxReads):
    """Three hosts, of which those without a link are off. Writes change `vms`."""

    links: dict[str, object] = field(default_factory=lambda: {name: Mock() for name in ("pve1", "pve2", "pve3")})
    volumes: Sequence[VolumeRow] = ()

    @property
    def any_connected_host(self) -> str:
        return next(iter(self.links))

    def members(self) -> tuple[ProxmoxHost, ...]:
        names = ("pve1", "pve2", "pve3")
        return tuple(ProxmoxHost(name, "", is_online=name in self.links, is_local=False) for name in names)

    def cluster_vms(self) -> tuple[VmRow, ...]:
        self._ask("resources")
        return self.listed_vms

    @property
    def listed_vms(self) -> tuple[VmRow, ...]:
        return tuple(VmRow(vm.vmid, vm.node, vm.config.name, is_running=vm.is_running) for vm in self.vms)

    def offline_vm_config(self, node: str, vmid: int) -> VmConfig:
        return self._vm(node, vmid).config

    def list_vm_disks(self, node: str, storage: str, vmid: int) -> tuple[VolumeRow, ...]:
        if all(vm.vmid != vmid for vm in self.vms):
            return ()
        return tuple(self.volumes) or super().list_vm_disks(node, storage, vmid)

    def snapshot_volumes(self, node: str, vmid: int) -> dict[str, list[str]]:
        self._ask("snapshot_volumes", node, vmid)
        return {}

    def storages(self, _node: str) -> tuple[()]:
        return ()

    def bridges(self, _node: str) -> tuple[()]:
        return ()

    def agent_interfaces(self, node: str, vmid: int) -> tuple[()]:
        self._ask("agent_interfaces", node, vmid)
        return ()

    def tasks(self, node: str, **filters: Any) -> tuple[TaskRow, ...]:
        filters.pop("includes_consoles", None)
        return super().tasks(node, **filters)

    def uses_ssh(self, _node: str) -> bool:
        return True

    def has_root(self, _node: str) -> bool:
        return True

    def root(self, _node: str) -> None: ...

    def require_quorum(self, _node: str) -> None: ...

    def wait_while(self, *_: object) -> None: ...

    def set_vm(self, node: str, vmid: int, values: dict[str, str], *, delete: Sequence[str] = (), **_: str) -> VmConfig:
        self._ask("set_vm", node, vmid)
        old = self._vm(node, vmid)
        config = VmConfig({key: text for key, text in {**old.config.values, **values}.items() if key not in delete})
        self.vms = [vm._replace(config=config) if vm is old else vm for vm in self.vms]
        return config

    def set_vm_options(self, node: str, vmid: int, values: dict[str, str], **_: bool) -> None:
        self.set_vm(node, vmid, values)

    def delete_vm(self, node: str, vmid: int) -> None:
        self.vms = [vm for vm in self.vms if (vm.node, vm.vmid) != (node, vmid)]


class World:
    """What the operations in `modules` see. No VM accepts a login, and the checkpoint finds only `hazards`."""

    def __init__(self, request: pytest.FixtureRequest, *modules: ModuleType) -> None:
        self.home: Path = request.getfixturevalue("tmp_path")
        self.patch: pytest.MonkeyPatch = request.getfixturevalue("monkeypatch")
        self._capture = request.getfixturevalue("capsys")
        for name in list(os.environ):
            self.patch.delenv(name)
        self.patch.setenv("HOME", str(self.home))
        self.state_dir = self.home / "state"
        self.state_dir.mkdir()
        self.clock = SteppingClock()
        self.pve = FakeProxmox()
        self.k3s = MagicMock(cluster=None)
        self.k3s.guests.connect.side_effect = NO_ANSWER
        self.k3s.is_responsive.return_value = False
        self.k3s.servers.ask.return_value = False
        self.k3s.changes.snapshot_and_drain.return_value.__enter__.return_value = False
        self.k3s.risks.assess_deletion.return_value = DeletionRisks()
        self.set_cluster(K3sFacts(is_wanted=False))
        for module in (runner, *modules):
            self.patch.setattr(module, "K3sManager", lambda *_, **__: self.k3s)
        self.hazards: dict[object, list[Evidence]] = {}
        for hazard in checkpoint.FINDERS:
            self.patch.setitem(checkpoint.FINDERS, hazard, lambda _, hazard=hazard: self.hazards.get(hazard, ()))

    def set_cluster(self, cluster: K3sFacts) -> None:
        self.k3s.observe.return_value = cluster
        self.k3s.last_facts = cluster

    def set_observation(self, *nodes: NodeFacts) -> None:
        """Put the nodes' VMs into Proxmox, and let the health check return these facts."""
        self.pve.vms = [node.vm for node in nodes if node.vm]
        self.patch.setattr(VMHealthChecker, "observe", lambda _: Facts(nodes, self.k3s.last_facts))

    def point_kubectl_at(self, address: str) -> None:
        file = self.home / ".kube" / "config"
        file.parent.mkdir()
        file.write_text(
            "current-context: home\n"
            "contexts: [{name: home, context: {cluster: home, user: admin}}]\n"
            f"clusters: [{{name: home, cluster: {{server: 'https://{address}:6443'}}}}]\n"
        )

    def context(
        self, config: Config = builders.CONFIG, *, is_dry_run: bool = False, ask: Any = None, **changes: Any
    ) -> Context:
        """Return the context of a new command. `ask` answers its questions."""
        cluster = ClusterStatus(self.pve.members(), is_quorate=True)
        base = contexts.context(
            self.pve, config=config, clock=self.clock, state_dir=self.state_dir, report=Report(ask=ask), cluster=cluster
        )
        journal = Journal(self.state_dir / "journal.jsonl", self.clock, is_read_only=is_dry_run)
        return replace(base, journal=journal, cluster_lock=Mock(ClusterLock), **changes)

    def read_output(self) -> Text:
        captured = self._capture.readouterr()
        return Text(captured.out + captured.err)

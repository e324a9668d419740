"""Hosts with storages and archives, and VMs with volumes, for the tests of the nightly backups. Times are in days."""

import re
from datetime import UTC, datetime
from unittest.mock import MagicMock, Mock

from homelab.clients.proxmox.client import Proxmox
from homelab.clients.proxmox.parsers import AgentFileSystem, parse_backup_jobs
from homelab.errors import Refused, Unreachable
from homelab.guest.access.login import GuestAccess
from homelab.health_checker.findings.survey import Survey
from homelab.k3s_manager import K3sManager
from homelab.k3s_manager.workloads.pod_health import VOLUMES
from homelab.model import (
    GIB,
    Action,
    ClusterStatus,
    Facts,
    Plan,
    ProxmoxHost,
    StorageState,
    TaskRow,
    Verdict,
    VolumeRow,
)
from homelab.model.settings import Request
from homelab.planning.specification.data_disk import SERIAL
from homelab.report import Report
from homelab.state.journal import Journal
from homelab.state.vm_notes import format_time
from homelab.volume_backups import nightly, supervision
from support.changes import replace
from support.clock import SteppingClock
from support.fake_shell import FakeShell, done
from unit.builders import (
    DAY_S,
    HOST,
    OTHER_UUID,
    UUID,
    config,
    k3s_cluster,
    k3s_node,
    node_config,
    node_facts,
    node_plan,
    vm,
)
from unit.contexts import context

FIRST, SECOND = "k3s-vm-pve1", "k3s-vm-pve2"
HOST_NAME = "kubernetes.io/hostname"
NIGHT = 100 + 2 / 24
NOON = 100.5
DATA_DISK = f"local-lvm:vm-107-disk-1,serial={SERIAL},size=100G"
JOB = {"id": "nightly", "vmid": "107", "storage": "nas", "schedule": "daily"}
FORBIDDEN = Refused("GET", "forbidden", status=403)
SETTINGS = {
    "local": {"path": "/var/lib/vz"},
    "local-lvm": {"vgname": "pve"},
    "local-zfs": {"pool": "rpool/data", "sparse": 1},
    "tank": {"pool": "tank"},
    "nas": {"path": "/mnt/pve/nas"},
    "hdd": {"path": "/mnt/pve/hdd"},
    "pbs": {},
}
DISKS = {
    "list": [{"devpath": "/dev/sda", "size": 1000 * GIB}, {"devpath": "/dev/sdb", "size": 900 * GIB, "used": "ext4"}],
    "lvm": {"children": [{"name": "pve", "children": [{"name": "/dev/sda"}]}]},
}


def storage(name, kind, content, free_gib, total_gib, *, is_shared=False):
    return StorageState(name, kind, frozenset(content.split()), True, True, is_shared, free_gib * GIB, total_gib * GIB)


LOCAL = storage("local", "dir", "backup iso", 90, 100)
LOCAL_LVM = storage("local-lvm", "lvmthin", "images", 300, 400)
NAS = storage("nas", "nfs", "backup", 1800, 2000, is_shared=True)
HDD = storage("hdd", "dir", "backup images", 800, 900)
PBS = storage("pbs", "pbs", "backup", 1800, 2000, is_shared=True)


def volume(claim="db", nodes=(FIRST,), phase="Bound", source=None, created=1):
    term = {"matchExpressions": [{"key": HOST_NAME, "operator": "In", "values": list(nodes)}]}
    affinity = {"nodeAffinity": {"required": {"nodeSelectorTerms": [term]}}} if nodes else {}
    source = source or {"local": {"path": f"/var/lib/rancher/k3s/storage/{claim}"}}
    return {
        "metadata": {"name": claim, "creationTimestamp": format_time(created * DAY_S)},
        "spec": source | affinity | {"claimRef": {"namespace": "apps", "name": claim}},
        "status": {"phase": phase},
    }


def pod(source, node=FIRST):
    return {
        "metadata": {"name": "app", "namespace": "apps"},
        "spec": {"nodeName": node, "volumes": [{"name": "data", **source}]},
    }


def task(day, status="OK", vmid="107", kind="vzdump"):
    return TaskRow("", kind, vmid, "root@pam", int(day * DAY_S), 1, status)


def schedule_times(schedule, after, count):
    period_s = {"daily": DAY_S, "weekly": 7 * DAY_S}[schedule]
    return [(after // period_s + run + 1) * period_s for run in range(count)]


class BackupHome:
    """pve1 has a VM with one volume and 10 GiB of data. A test edits the attributes, then takes a look or a turn."""

    def __init__(self, state_dir, *added, hosts=("pve1",), values=None, day=NIGHT, **block):
        self.state_dir = state_dir
        self.clock = SteppingClock(day * DAY_S)
        self.storages = {host: [LOCAL, LOCAL_LVM, *added] for host in hosts}
        self.offline = []
        self.pools = frozenset()
        self.contents = {}
        self.saved_configs = {}
        self.volumes, self.pods, self.jobs, self.tasks, self.active_tasks = [volume()], [], [], [], []
        self.workloads = {}
        self.fstab = ""
        self.file_systems = [AgentFileSystem("/", 10 * GIB, 50 * GIB, 0)]
        own = vm({"scsi0": "local-lvm:vm-107-disk-0,size=50G", "scsi20": DATA_DISK, **(values or {})})
        self.nodes = [node_facts(Verdict.HEALTHY, own, config=node_config(**block))]
        self.members = [k3s_node(FIRST, labels={HOST_NAME: FIRST})]
        self.settings = config(request=Request(is_unattended=True))
        self.commands = []
        self.pve = self._build_proxmox(hosts)
        self.k3s = Mock(spec=K3sManager, guests=Mock(spec=GuestAccess))
        self.k3s.guests.connect_once.side_effect = Unreachable(FIRST, "no route")
        self.k3s.list_objects.side_effect = lambda path: (
            self.volumes if path == VOLUMES else self.workloads.get(path, [])
        )
        self.k3s.stream_pods.side_effect = lambda: iter(self.pods)

    def _build_proxmox(self, hosts):
        def answer(value):
            if isinstance(value, Exception):
                raise value
            return value

        pve = Mock(
            spec=Proxmox,
            links=dict.fromkeys(hosts),
            listed_vms=(),
            ignored_backups=frozenset(),
            any_connected_host="pve1",
        )
        pve.storages.side_effect = lambda host: answer(self.storages[host])
        pve.storage_settings.return_value = [{"storage": name, **options} for name, options in SETTINGS.items()]
        pve.storage_content.side_effect = lambda host, name, **_: answer(self._find_content(host, name))
        pve.list_guest_disks.side_effect = lambda host, name: [
            row for row in pve.storage_content(host, name) if row.content in ("images", "rootdir")
        ]
        pve.disks.side_effect = lambda _host, listing, *_: answer(DISKS.get(listing, FORBIDDEN))
        pve.backup_config.side_effect = lambda _host, name: self.saved_configs.get(name, self.vm.config)
        pve.backup_jobs.side_effect = lambda: parse_backup_jobs(answer(self.jobs))
        pve.schedule_times.side_effect = schedule_times
        pve.tasks.side_effect = lambda *_, is_active=False, **__: self.active_tasks if is_active else self.tasks
        pve.agent_file_systems.side_effect = lambda *_: tuple(self.file_systems)
        pve.agent_file_read.side_effect = lambda *_: answer(self.fstab)
        pve.vm_config.side_effect = lambda *_, **__: self.vm.config
        pve.run_backup_command.side_effect = lambda host, words: self.commands.append((host, " ".join(words)))
        pve.root.return_value = FakeShell(lambda *_: done(""))
        pve.bridges.return_value = ()
        pve.allocated_bytes.return_value = 0
        pve.host.return_value = HOST
        pve.has_nightly_backup.return_value = False
        return pve

    def _find_content(self, host, name):
        return self.contents.get(name if name in ("nas", "pbs") else (host, name), [])

    @property
    def vm(self):
        return self.nodes[0].vm

    def change_vm(self, verdict=Verdict.HEALTHY, *, is_hung=False, **status):
        found = self.vm._replace(status=self.vm.status._replace(**status))
        self.nodes[0] = self.nodes[0]._replace(verdict=verdict, vm=found, is_hung=is_hung)

    def change_backup_settings(self, **values):
        self.settings = replace(self.settings, backup=self.settings.backup._replace(**values))

    def add_second_vm(self, *, is_off=False):
        second = vm({"smbios1": f"uuid={OTHER_UUID}", "scsi0": "local-lvm:vm-108-disk-0"}, node="pve2", vmid=108)
        self.nodes.append(
            node_facts(Verdict.UNREACHABLE, number=2) if is_off else node_facts(Verdict.HEALTHY, second, number=2)
        )
        self.members.append(k3s_node(SECOND, labels={HOST_NAME: SECOND}, system_uuid=OTHER_UUID))

    def save(self, day, name="local", host="pve1", *, gib=5, is_ours=True, uuid=UUID, is_protected=False):
        """Add an archive, and return its volume ID."""
        time = datetime.fromtimestamp(int(day * DAY_S), UTC).strftime("%Y_%m_%d-%H_%M_%S")
        archive = f"{name}:backup/vzdump-qemu-107-{time}{f'-homelab-{uuid[:8]}' if is_ours else ''}.vma.zst"
        row = VolumeRow(archive, "backup", gib * GIB, 107, 0, int(day * DAY_S), is_protected)
        self.contents.setdefault(name if name in ("nas", "pbs") else (host, name), []).append(row)
        return archive

    def go_to(self, day):
        self.clock.advance(day * DAY_S - self.clock.now())

    def open(self, *, is_dry_run=False):
        """Return the context of a new run, which has made its plan."""
        members = [
            ProxmoxHost(host, f"192.0.2.{host[-1]}", host not in self.offline, False)
            for host in (*self.storages, *self.offline)
        ]
        report = MagicMock(spec=Report, is_cron=self.settings.request.is_unattended, result=Report().result)
        report.result.pools = self.pools
        report.result.plan = Plan(
            tuple(node_plan(Action.KEEP, node) for node in self.nodes), k3s_cluster(*self.members)
        )
        settings = replace(self.settings, nodes=tuple(node.config for node in self.nodes))
        plain = context(self.pve, config=settings, report=report, clock=self.clock, state_dir=self.state_dir)
        journal = Journal(self.state_dir / "journal.jsonl", self.clock, is_read_only=is_dry_run)
        return replace(
            plain, journal=journal, cluster_lock=Mock(), cluster=ClusterStatus(tuple(members), is_quorate=True)
        )

    def survey(self):
        opened = self.open()
        return Survey(opened, self.k3s, opened.result.plan)

    def take_turn(self, opened=None):
        """Do the step of a scheduled run, and return the command of the backup that it has started, or ""."""
        self.commands.clear()
        nightly.back_up_if_due(opened or self.open(), self.k3s)
        return next((line for _, line in self.commands if line.startswith("systemd-run")), "")

    def follow(self):
        """Look after a started backup as a run does, and return that run's context."""
        opened = self.open()
        self.commands.clear()
        self.is_outdated = supervision.follow(opened, Facts(tuple(self.nodes), opened.result.plan.k3s))
        return opened

    @property
    def deleted_days(self):
        """The days of the archives that the last step has deleted."""
        removals = " ".join(line for _, line in self.commands if not line.startswith("systemd-run"))
        times = re.findall(r"vzdump-qemu-\d+-([\d_]{10})", removals)
        return sorted(datetime.strptime(f"{time}Z", "%Y_%m_%d%z").timestamp() // DAY_S for time in times)

"""In random homes, whatever `status` calls backed up is in an archive that survives the losses which it names.

All other data is named as not covered. To try more homes than CI does, set BACKED_UP_SEEDS to their number.
"""

import os
import random
import re
from dataclasses import replace
from typing import NamedTuple

import pytest

from e2e.conftest import direct_requests, no_names  # noqa: F401
from pvelab.lab import GIB, LOCAL, Lab, LabSpec, StorageSpec
from pvelab.proxmox.rules import storages
from pvelab.proxmox.rules.backups import Archive
from pvelab.spec import DEFAULT_NODES, LOCAL_LVM
from support.clock import SteppingClock
from support.quick_start import QuickStart
from support.scenarios import app_volumes, world
from support.scenarios.nights import begin_night

HDD = StorageSpec("hdd", "dir", ("backup",), 900 * GIB, path="/mnt/pve/hdd", disk="hdd")
SHARE_SIZE = 2000 * GIB
ON_DISK = ("local-path", "openebs", "unpinned", "scaled-to-zero", "read-only", "cron-job")
ELSEWHERE = ("longhorn", "nfs", "on-share")
SHARES = ("none", "nas", "own-share", "unmounted")
JOBS = ("none", "local", "share", "never-runs", "excludes")


class Layout(NamedTuple):
    host_count: int
    has_hdd: bool
    share: str
    job: str
    apps: list[tuple[str, str]]
    """The kind of each app's data, and the host of its VM."""


class Saved(NamedTuple):
    """An archive, with the host that it dies with, or "" on a NAS."""

    host: str
    storage: str
    archive: Archive


@pytest.fixture(params=range(int(os.environ.get("BACKED_UP_SEEDS", "5"))))
def layout(request):
    """Draw a home. Five seeds in a row have every kind of job and share."""
    dice = random.Random(request.param)
    host_count = dice.choice((1, 2, 2, 3))
    apps = [(kind, f"pve{dice.randint(1, host_count)}") for kind in dice.sample((*ON_DISK, *ELSEWHERE), 4)]
    return Layout(host_count, dice.random() < 0.4, SHARES[request.param % 4], JOBS[request.param % 5], apps)


@pytest.fixture
def shared_clock():
    return SteppingClock()


@pytest.fixture
def lab(layout, shared_clock, tmp_path):
    same = {"storages": (LOCAL, LOCAL_LVM, *[HDD] * layout.has_hdd), "disk_storage": LOCAL_LVM.name}
    nodes = tuple(replace(node, **same) for node in DEFAULT_NODES[: layout.host_count])
    with Lab(LabSpec(nodes=nodes), folder=tmp_path / "lab", clock=shared_clock) as started:
        yield started


@pytest.fixture
def home(lab, shared_clock, tmp_path, monkeypatch):
    with QuickStart(lab, shared_clock, tmp_path, patch=monkeypatch) as quick_start:
        lab.reset("bare")
        quick_start.create()
        yield quick_start


def add_app(lab, kind, host):
    """Give the VM an app with one file, and return the name of its data in `status` and the path of that file."""
    node = f"k3s-vm-{host}"
    folder = {"openebs": "/var/openebs/local/db", "local-path": "/var/lib/rancher/k3s/storage/db"}.get(
        kind, f"/srv/{kind}"
    )
    if kind in ON_DISK:
        lab.shell(node, f"mkdir -p {folder} && echo precious > {folder}/file && sync")
    if kind == "on-share":
        lab.shell(node, f"echo 'nas:/apps {folder} nfs noauto 0 0' >> /etc/fstab")

    if kind in ("read-only", "on-share", "cron-job"):
        spec = app_volumes.describe_pod(node, {"hostPath": {"path": folder}}, is_read_only=kind == "read-only")
        (app_volumes.add_cron_job if kind == "cron-job" else app_volumes.add_pod)(lab, kind, spec)
        return f"the host path {folder}", f"{folder}/file"

    source = {
        "unpinned": {"local": {"path": folder}} | app_volumes.pin("k3s-vm-pve1", "k3s-vm-pve2", "k3s-vm-pve3"),
        "scaled-to-zero": {"hostPath": {"path": folder}},
        "longhorn": app_volumes.LONGHORN,
        "nfs": {"nfs": {"server": "nas", "path": folder}},
    }.get(kind, {"local": {"path": folder}} | app_volumes.pin(node))
    app_volumes.add_volume(lab, kind, source)
    if kind != "scaled-to-zero":
        app_volumes.add_pod(lab, kind, app_volumes.describe_pod(node, {"persistentVolumeClaim": {"claimName": kind}}))
    return f"the volume default/{kind}", f"{folder}/file"


def add_share(lab, layout):
    """Add the storage `share`, and return the host that serves it, or "" for a NAS."""
    if layout.share == "unmounted":
        lab.shell("pve1", "mkdir -p /mnt/usb && pvesm add dir usb --path /mnt/usb --content backup")
    if layout.share not in ("nas", "own-share"):
        return ""

    host = layout.apps[0][1] if layout.share == "own-share" else ""
    server = lab.network.node(int(host[-1])) if host else "nas"
    lab.shell("pve1", f"pvesm add nfs share --server {server} --export /backups --content backup")

    def enlarge(state):
        for node in state.nodes.values():
            storages.activate_all(state, node)
            node.files.usage("/mnt/pve/share").mounted.total_bytes = SHARE_SIZE

    lab.look(enlarge)
    return host


def add_job(lab, layout):
    """Add the owner's job, and run it once if it would, because the emulator runs no jobs."""
    if layout.job == "none":
        return
    storage = "share" if layout.job != "local" and layout.share in ("nas", "own-share") else "local"
    excluded = world.vm_on(lab, layout.apps[0][1])[0] if layout.job == "excludes" else 999
    lab.shell("pve1", f"pvesh create /cluster/backup --all 1 --exclude {excluded} --storage {storage} --schedule daily")
    for vmid, vm in lab.snapshot()["vms"].items():
        if layout.job != "never-runs" and vmid != excluded:
            lab.shell(vm["node"], f"vzdump {vmid} --storage {storage} --mode snapshot --compress zstd")


def list_saved(state, share_host):
    saved = []
    for node in state.nodes.values():
        for storage in storages.all_storages(state).values():
            folder = f"{storage.path}/dump"
            names = node.files.names(folder) if "backup" in storage.content and node.files.is_folder(folder) else ()
            contents = (node.files.content(f"{folder}/{name}") for name in names)
            host = share_host if storage.is_shared else node.hostname
            saved += [Saved(host, storage.name, one) for one in contents if isinstance(one, Archive)]
    return saved


def has_file(archive, path):
    systems = (getattr(disk.contents, "files", None) for disk in archive.disks.values())
    return any(files and files.is_file(path) for files in systems)


def test_data_is_either_in_an_archive_that_survives_what_status_says_or_named_as_not_covered(lab, home, layout):
    share_host = add_share(lab, layout)
    apps = [(kind, host, *add_app(lab, kind, host)) for kind, host in layout.apps]
    home.clock.advance(60)
    add_job(lab, layout)
    begin_night(home)
    home.tick(30 * layout.host_count, every=30)

    said = " ".join(home.laptop("status", "--details").out.split())

    listed = re.search(r"No recent backup is known to have (.*?)\.(?: |$)", said)
    not_covered = listed[1].split(", ") if listed else []
    saved = lab.look(lambda state: list_saved(state, share_host))
    for kind, host, title, path in apps:
        is_excluded = layout.job == "excludes" and (host == layout.apps[0][1] or kind == "scaled-to-zero")
        assert (title in not_covered) is (kind in ELSEWHERE or is_excluded), (layout, said)
        if title in not_covered:
            continue

        copies = [one for one in saved if has_file(one.archive, path)]
        if "or a dead host" in said:
            copies = [one for one in copies if one.host != host]
        elif "survive a dead drive" in said:
            copies = [one for one in copies if one.host != host or one.storage == "hdd"]
        assert copies, (title, layout, said)
        assert re.search(r"App data .*backed up [\w ]+ ago", said), said

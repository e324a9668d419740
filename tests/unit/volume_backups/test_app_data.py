"""Which nodes may have data, and which of it lies outside of their disks."""

import pytest

from homelab.clients.proxmox.parsers import AgentFileSystem
from homelab.volume_backups.app_data import NO_NODE, find_app_data, find_drive, is_on_passed_device, is_on_share
from unit.backup_home import DATA_DISK, FIRST, HOST_NAME, SECOND, pod, volume
from unit.builders import vm

NODES = {name: {HOST_NAME: name} for name in (FIRST, SECOND)}
BOTH = {FIRST, SECOND}
USER = pod({"persistentVolumeClaim": {"claimName": "db"}}, SECOND)
DISKS = {"scsi0": "local-lvm:vm-107-disk-0,size=50G", "scsi20": DATA_DISK, "efidisk0": "local-lvm:vm-107-disk-9"}
OWN_FILE_SYSTEMS = [AgentFileSystem("/", 0, 0, 0), AgentFileSystem("/var/lib/rancher", 0, 0, 20)]


def list_homes(volumes=(), pods=(), workloads=()):
    found = find_app_data(NODES, volumes, pods, workloads)
    return {node for node, data in found.items() if any(not item.is_replica for item in data)}


def csi(driver):
    return {"csi": {"driver": driver}}


def workload(kind, source, **pod_spec):
    template = {"template": {"spec": {"volumes": [{"name": "data", **source}], **pod_spec}}}
    spec = {"jobTemplate": {"spec": template}} if kind == "CronJob" else template | {"replicas": 0}
    return {"kind": kind, "metadata": {"name": "app", "namespace": "apps"}, "spec": spec}


@pytest.mark.parametrize(
    ("persistent", "pods", "homes"),
    [
        pytest.param(volume(source={"local": {"path": "/var/openebs/local/db"}}), [], {FIRST}, id="OpenEBS hostpath"),
        pytest.param(volume(source=csi("local.csi.openebs.io")), [], {FIRST}, id="a local driver"),
        pytest.param(volume(nodes=(FIRST, SECOND)), [USER], {SECOND}, id="unpinned, with a pod"),
        pytest.param(volume(nodes=(FIRST, SECOND)), [], BOTH, id="unpinned, without a pod"),
        pytest.param(volume(nodes=(), source={"hostPath": {"path": "/srv/db"}}), [], BOTH, id="no affinity"),
        pytest.param(volume(nodes=("gone",)), [], {NO_NODE}, id="its node is gone"),
        pytest.param(volume(nodes=(), source=csi("nfs.csi.k8s.io")), [USER], {NO_NODE}, id="a network driver"),
        pytest.param(volume(source=csi("driver.longhorn.io")), [], {NO_NODE}, id="Longhorn with an affinity"),
        pytest.param(volume(source={"nfs": {"path": "/db"}}), [], {NO_NODE}, id="NFS with an affinity"),
        pytest.param(volume(phase="Released"), [], set(), id="no claim"),
    ],
)
def test_volume_is_where_its_pods_are_or_else_wherever_it_could_be(persistent, pods, homes):
    assert list_homes([persistent], pods) == homes


@pytest.mark.parametrize(
    ("host_path", "is_data"),
    [
        ({"path": "/srv/music"}, True),
        ({"path": "/var/log"}, False),
        ({"path": "/srv/control", "type": "Socket"}, False),
        ({"path": "/srv/app.sock"}, False),
        ({"path": "/var/lib/longhorn"}, False),
    ],
)
def test_host_path_is_data_even_if_it_is_only_read(host_path, is_data):
    reader = pod({"hostPath": host_path})
    reader["spec"]["containers"] = [{"volumeMounts": [{"name": "data", "readOnly": True}]}]

    assert bool(list_homes(pods=[reader])) is is_data


@pytest.mark.parametrize("kind", ["CronJob", "Deployment"])
@pytest.mark.parametrize(("pod_spec", "homes"), [({}, BOTH), ({"nodeSelector": {HOST_NAME: SECOND}}, {SECOND})])
def test_host_path_of_an_app_without_pods_is_on_every_node_that_fits(kind, pod_spec, homes):
    assert list_homes(workloads=[workload(kind, {"hostPath": {"path": "/srv/dumps"}}, **pod_spec)]) == homes


@pytest.mark.parametrize(
    ("path", "is_outside"),
    [("/mnt/nas/films", True), ("/mnt/host", True), ("/mnt/nas/cache/a", False), ("/mnt/nasty", False), ("", False)],
)
def test_path_is_on_a_share_if_its_innermost_mount_is_one(path, is_outside):
    fstab = "nas:/media /mnt/nas nfs4 defaults\n/dev/sdc /mnt/nas/cache ext4 defaults\nmedia /mnt/host virtiofs ro\n"

    assert is_on_share(fstab, path) is is_outside


@pytest.mark.parametrize(
    ("values", "path", "is_outside"),
    [
        pytest.param({}, "/mnt/tank/films", True, id="no disk is left for it"),
        pytest.param({}, "/srv/app", False, id="on the OS disk"),
        pytest.param({}, "", False, id="only a driver knows"),
        pytest.param({"virtio1": "local-lvm:vm-107-disk-2,size=9G"}, "/mnt/tank/films", False, id="a VirtIO disk"),
    ],
)
def test_path_is_on_a_passed_device_if_no_disk_of_the_vm_can_hold_it(values, path, is_outside):
    file_systems = [*OWN_FILE_SYSTEMS, AgentFileSystem("/mnt/tank", 0, 0)]

    assert is_on_passed_device(vm(DISKS | values).config, file_systems, path) is is_outside


def test_volume_of_a_local_driver_may_be_on_any_disk_that_backups_leave_out():
    config = vm(DISKS | {"scsi1": "local-lvm:vm-107-disk-2,size=9G,backup=0"}).config

    assert find_drive(config, [*OWN_FILE_SYSTEMS, AgentFileSystem("/mnt/pvc", 0, 0, 1)], "").key == "scsi1"

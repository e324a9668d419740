"""k3s whose directories are on a data disk: the VM gets a new OS disk, and stays the same member."""

import pytest

DEVICE = "/dev/disk/by-id/scsi-0QEMU_QEMU_HARDDISK_drive-scsi20"
DATA = "/var/lib/homelab/data"
FOLDERS = ("/var/lib/rancher", "/etc/rancher")
FSTAB = f"{DEVICE} {DATA} ext4 nofail,private,x-systemd.device-timeout=60s,x-systemd.growfs 0 2\\n" + "".join(
    f"{DATA}{folder} {folder} none bind,nofail 0 0\\n" for folder in FOLDERS
)
STORAGES = {"pve1": "local-lvm", "pve2": "local-zfs", "pve3": "vmdata"}


def write_fstab(lab, vm):
    lab.shell(vm, f"printf '{FSTAB}' > /etc/fstab; mkdir -p {DATA} {' '.join(FOLDERS)}; systemctl daemon-reload")


def move_to_data_disk(lab, node, unit):
    """Give a node a data disk with the k3s directories, and copies of the binary and its unit."""
    vm, vmid = f"k3s-vm-{node}", lab.look(lambda world: next(i for i, vm in world.vms.items() if vm.node == node))
    lab.shell(node, f"qm set {vmid} --scsi20 {STORAGES[node]}:32,serial=homelab-data")
    write_fstab(lab, vm)
    lab.shell(vm, f"k3s-killall.sh && mkfs.ext4 -q -L homelab-data {DEVICE} && mount {DATA}")
    for folder in FOLDERS:
        lab.shell(vm, f"mkdir -p {DATA}{folder}")
        lab.shell(vm, f"rsync -aHAXSx --numeric-ids --delete {folder}/ {DATA}{folder}/ && mount {folder}")
    system = f"ls -d /usr/local/bin/k3s /etc/systemd/system/{unit}.service*"
    lab.shell(vm, f"{system} | tar -cPf {DATA}/system.tar -T -; systemctl start {unit}")
    lab.wait_until(lambda: is_ready(lab, vm))
    return vm, vmid


def renew_system(lab, node, vmid):
    """Replace the OS disk with a fresh one without k3s, and boot it."""
    vm = f"k3s-vm-{node}"
    lab.shell(node, "pvesm set local --content iso,vztmpl,backup,import")
    download = f"pvesh create /nodes/{node}/storage/local/download-url --content import --filename noble.qcow2"
    lab.shell(node, f"{download} --url {lab.env['ISO_URL']}")
    lab.shell(
        node, f"qm shutdown {vmid}; qm set {vmid} --scsi0 {STORAGES[node]}:0,import-from=local:import/noble.qcow2"
    )
    lab.shell(node, f"qm start {vmid}")
    lab.wait_until(lambda: "done" in lab.shell(vm, "cloud-init status || true"))
    assert "k3s" not in lab.shell(vm, "ls /usr/local/bin /var/lib")


def put_back(lab, vm, unit, folders=FOLDERS):
    """Mount the disk, and put k3s and its unit back."""
    write_fstab(lab, vm)
    lab.shell(vm, " && ".join(f"mount {folder}" for folder in (DATA, *folders)))
    lab.shell(vm, f"tar -xPf {DATA}/system.tar && systemctl enable {unit} && systemctl start --no-block {unit}")


def is_ready(lab, vm):
    return lab.snapshot()["k3s"][0]["nodes"][vm]["ready"]


def membership(lab, vm):
    """Return the cluster's members and the Node object, which would change if the node joined again."""
    found = lab.look(lambda world: next(iter(world.guests.clusters.by_hash.values())).store.find("nodes", vm))
    return lab.snapshot()["k3s"][0]["members"], found["metadata"]["uid"], found["metadata"]["creationTimestamp"]


@pytest.mark.parametrize(
    ("seed", "options", "node", "unit"),
    [
        ("healthy", {}, "pve1", "k3s"),
        ("self-founded", {"servers": 1}, "pve1", "k3s"),
        ("self-founded", {"servers": 3}, "pve1", "k3s"),
        ("healthy", {}, "pve3", "k3s-agent"),
    ],
    ids=["server of three", "only server", "first server of three", "agent"],
)
def test_member_with_a_new_os_is_the_same_member(lab, seed, options, node, unit):
    lab.reset(seed, disks=1, **options)
    vm, vmid = move_to_data_disk(lab, node, unit)
    before = membership(lab, vm)
    config = lab.shell(vm, "cat /etc/rancher/k3s/config.yaml || true")

    renew_system(lab, node, vmid)
    put_back(lab, vm, unit)

    lab.wait_until(lambda: lab.shell(vm, f"systemctl is-active {unit} || true") == "active\n" and is_ready(lab, vm))
    assert membership(lab, vm) == before
    assert lab.shell(vm, "cat /etc/rancher/k3s/config.yaml || true") == config


def test_agent_without_its_node_password_is_refused(lab):
    lab.reset("healthy", disks=1)
    vm, vmid = move_to_data_disk(lab, "pve3", "k3s-agent")
    lab.shell(vm, "cp /etc/rancher/k3s/config.yaml /var/lib/rancher/config.yaml")
    renew_system(lab, "pve3", vmid)

    put_back(lab, vm, "k3s-agent", FOLDERS[:1])
    lab.shell(vm, "mkdir -p /etc/rancher/k3s && cp /var/lib/rancher/config.yaml /etc/rancher/k3s/config.yaml")
    lab.shell(vm, "systemctl restart --no-block k3s-agent; sleep 120")

    assert "Node password rejected" in lab.shell(vm, "journalctl -u k3s-agent")
    assert not is_ready(lab, vm)


def test_disk_is_busy_until_the_pods_have_ended(lab):
    lab.reset("healthy", disks=1)
    vm, _ = move_to_data_disk(lab, "pve3", "k3s-agent")
    busy = "umount: /var/lib/rancher: target is busy.\n"
    assert lab.shell(vm, "systemctl stop k3s-agent; umount /var/lib/rancher 2>&1 || true") == busy
    lab.shell(vm, "k3s-killall.sh && umount /var/lib/rancher")

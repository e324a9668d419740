"""A backup that streams its archive into a file from a transient unit, and the restore of such an archive."""

import shlex

import pytest

from lab.lab_clients import api, ended
from pvelab.lab import GIB, SeedFailed
from pvelab.proxmox.rules.backups import Archive

UNIT = "homelab-backup-100"
FOLDER = "/var/lib/vz/dump"
PART = "homelab-1234abcd.part"
FILE = "vzdump-qemu-100-2025_10_09-01_00_00-homelab-1234abcd.vma.zst"
VZDUMP = (
    f"vzdump 100 --mode snapshot --compress zstd --stdout --dumpdir /run/{UNIT} --fleecing enabled=1,storage=local-lvm"
    " --performance max-workers=2 --bwlimit 0 --script /bin/true --notification-mode legacy-sendmail --mailto ''"
    " --prune-backups keep-all=1"
)
on_both_hosts = pytest.mark.parametrize("host", ["pve1", "pve2"])


@pytest.fixture(autouse=True)
def vm(lab):
    """VM 100 runs on pve1, and its backup of 4 GiB takes about ten minutes."""
    lab.shell("pve1", "qm create 100 --name house --scsi0 local-lvm:8 && qm start 100")
    lab.fault("disks-filled", vmid=100, gib=4)
    lab.look(lambda world: setattr(world.timings, "import_s", 600))


def ssh_to(lab, host):
    address = lab.look(lambda world: world.nodes[host].address)
    trust = f"-o HostKeyAlias={host} -o UserKnownHostsFile=/etc/pve/nodes/{host}/ssh_known_hosts"
    return f"ssh -e none -o BatchMode=yes -o ServerAliveInterval=15 {trust} root@{address}"


def start(lab, host="pve1", *, folder=FOLDER, limit_gib=50, vzdump=VZDUMP, max_s=21600):
    shell = "sh -c" if host == "pve1" else ssh_to(lab, host)
    part, file = shlex.quote(f"{folder}/{PART}"), shlex.quote(f"{folder}/{FILE}")
    write = f"umask 077 && prlimit --fsize={limit_gib * GIB} --core=0 dd of={part} bs=4M oflag=dsync status=none"
    name = f"zstd -tq {part} && mv {part} {file}"
    discard = f"{shell} {shlex.quote(f'rm -f {part}')}"
    line = f"trap {shlex.quote(discard)} EXIT; {vzdump} | {shell} {shlex.quote(write)} && {shell} {shlex.quote(name)}"
    properties = f"--property=RuntimeMaxSec={max_s} --property=RuntimeDirectory={UNIT}"
    command = f"bash -o pipefail -c {shlex.quote(line.replace('$', '$$'))}"
    lab.shell("pve1", f"systemd-run --unit={UNIT} --collect --quiet --nice=10 {properties} {command}")


def wait(lab, seconds):
    lab.shell("pve3", f"sleep {seconds}")


def state(lab):
    return lab.shell("pve1", f"systemctl is-active {UNIT} || true").strip()


def journal(lab):
    return lab.shell("pve1", f"journalctl -u {UNIT}")


def files(lab, host="pve1", folder=FOLDER):
    return lab.look(lambda world: world.nodes[host].files.names(folder))


def listed(lab, host="pve1"):
    return api(lab, host).nodes(host).storage("local").content.get(content="backup")


def left_on_vm(lab):
    """Return the VM's lock and its fleecing images."""
    now = lab.snapshot()
    return now["vms"][100]["config"].get("lock"), [one for one in now["volumes"]["pve1/local-lvm"] if "fleece" in one]


@on_both_hosts
def test_archive_gets_its_name_and_mode_when_it_is_complete(lab, host):
    start(lab, host)
    wait(lab, 300)

    assert (state(lab), files(lab, host), listed(lab, host)) == ("active", [PART], [])
    assert left_on_vm(lab) == ("backup", ["local-lvm:vm-100-fleece-0"])
    part = lab.look(lambda world: world.nodes[host].files.content(f"{FOLDER}/{PART}"))
    assert GIB < part.allocated_bytes < 3 * GIB and not isinstance(part, Archive)

    wait(lab, 400)

    assert (state(lab), files(lab, host), left_on_vm(lab)) == ("inactive", [FILE], (None, []))
    mode, changed_at = lab.shell(host, f"stat -c '%a %Z' {FOLDER}/{FILE}").split()
    assert mode == "600"
    assert [(row["vmid"], row["ctime"]) for row in listed(lab, host)] == [(100, int(changed_at))]
    assert "Deactivated successfully" in journal(lab)


def test_renamed_archive_is_not_pruned_and_can_be_protected(lab):
    start(lab)
    wait(lab, 700)
    lab.fault("slow-imports", seconds=2)
    for _ in range(2):
        lab.shell("pve1", "vzdump 100 --prune-backups keep-last=1")
    assert len(files(lab)) == 2 and FILE in files(lab)

    archive = api(lab, "pve1").nodes("pve1").storage("local").content(f"local:backup/{FILE}")
    archive.put(protected=1)
    assert "cannot remove protected volume" in ended(lab, archive.delete())
    archive.put(protected=0)
    assert ended(lab, archive.delete()) == "OK"


@on_both_hosts
def test_stopped_unit_leaves_nothing_behind(lab, host):
    lab.fault("slow-tasks", kind="vzdump", seconds=3600)
    start(lab, host)
    before = int(lab.shell("pve1", "date +%s"))

    lab.shell("pve1", f"systemctl stop {UNIT}")

    assert int(lab.shell("pve1", "date +%s")) - before < 5
    assert (state(lab), files(lab, host), left_on_vm(lab)) == ("inactive", [], (None, []))
    assert lab.shell("pve1", f"systemctl stop {UNIT}; echo $?") == "5\n"


def test_archive_on_another_host_is_restored_through_a_pipe(lab):
    start(lab, "pve2")
    wait(lab, 700)
    lab.fault("slow-imports", seconds=2)
    source = f"{ssh_to(lab, 'pve2')} zstd -dc {FOLDER}/{FILE}"

    lab.shell("pve1", f"touch a; mv a b && qmrestore - 200 --storage local-lvm < <({source})")

    assert lab.snapshot()["vms"][200]["config"]["name"] == "house"
    with pytest.raises(SeedFailed, match="vma extract"):
        lab.shell("pve1", f"qmrestore - 201 < <({source.replace('zstd -dc', 'cat')})")

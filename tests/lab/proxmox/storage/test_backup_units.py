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
    " --performance max-workers=2 --bwlimit 0 --lockwait 0 --script /bin/true --notification-mode legacy-sendmail"
    " --mailto '' --prune-backups keep-all=1"
)
GENTLE_STOP = (
    """sh -c 'while test -n "$MAINPID" && pkill -o -P $MAINPID;"""
    """ do timeout 20 tail --pid=$MAINPID -s 0.2 -f /dev/null; done; true'"""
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


def start(lab, host="pve1", *, folder=FOLDER, limit_gib=50, vzdump=VZDUMP, max_s=21600, stop=GENTLE_STOP, is_old=True):
    shell = "sh -c" if host == "pve1" else ssh_to(lab, host)
    part, file = shlex.quote(f"{folder}/{PART}"), shlex.quote(f"{folder}/{FILE}")
    write = f"umask 077 && prlimit --fsize={limit_gib * GIB} --core=0 dd of={part} bs=4M oflag=dsync status=none"
    if not is_old:
        pipe = f"zstd -dc | python3 -I -c copy_file_range folder {part} {limit_gib * GIB}"
        write = f"bash -o pipefail -c {shlex.quote(pipe)}"
    name = f"zstd -tq {part} && mv {part} {file}"
    discard = f"{shell} {shlex.quote(f'rm -f {part}')}"
    line = f"trap {shlex.quote(discard)} EXIT; {vzdump} | {shell} {shlex.quote(write)} && {shell} {shlex.quote(name)}"
    properties = f"--property=RuntimeMaxSec={max_s} --property=RuntimeDirectory={UNIT}"
    if stop:
        properties += f" --property=ExecStop={shlex.quote(stop)}"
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


@pytest.mark.parametrize(("is_old", "expected"), [(True, "it has no complete index\n74\n"), (False, "0\n")])
def test_only_an_archive_of_the_writer_is_padded_and_can_be_shown(lab, is_old, expected):
    start(lab, is_old=is_old)
    wait(lab, 700)

    def show(drive):
        return lab.shell("pve1", f"echo /srv/drive.raw | python3 -I - {FOLDER}/{FILE} {drive} true 2>&1; echo $?")

    assert (show("scsi0"), show("scsi1").endswith("74\n")) == (expected, True)
    assert (listed(lab)[0]["size"] > 4.2 * GIB) != is_old


def test_writer_stops_at_the_size_limit_of_a_folder_and_says_so(lab):
    start(lab, limit_gib=4, is_old=False)
    wait(lab, 700)

    assert (files(lab), "needs more room than it may take" in journal(lab)) == ([], True)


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


def test_unit_whose_processes_are_all_signalled_does_not_clean_up(lab):
    start(lab, stop="")

    lab.shell("pve1", f"systemctl stop {UNIT}")

    assert (state(lab), files(lab), left_on_vm(lab)) == ("inactive", [PART], ("backup", ["local-lvm:vm-100-fleece-0"]))


def test_archive_on_another_host_is_restored_through_a_pipe(lab):
    start(lab, "pve2")
    wait(lab, 700)
    lab.fault("slow-imports", seconds=2)
    source = f"{ssh_to(lab, 'pve2')} zstd -dc {FOLDER}/{FILE}"

    lab.shell("pve1", f"touch a; mv a b && qmrestore - 200 --storage local-lvm < <({source})")

    assert lab.snapshot()["vms"][200]["config"]["name"] == "house"
    with pytest.raises(SeedFailed, match="vma extract"):
        lab.shell("pve1", f"qmrestore - 201 < <({source.replace('zstd -dc', 'cat')})")


def test_unit_outlasts_its_task_while_it_reads_the_archive(lab):
    lab.look(lambda world: setattr(world.timings, "import_bytes_per_s", GIB / 25))
    start(lab)

    wait(lab, 750)
    assert (state(lab), files(lab), left_on_vm(lab)) == ("active", [PART], (None, []))
    assert not isinstance(lab.look(lambda world: world.nodes["pve1"].files.content(f"{FOLDER}/{PART}")), Archive)

    lab.shell("pve1", f"systemctl stop {UNIT}")
    wait(lab, 100)
    assert (state(lab), listed(lab)) == ("inactive", [])


@pytest.mark.parametrize("jump_s", [60, 86_400])
def test_unit_is_stopped_at_its_time_limit_however_the_clock_moves(lab, jump_s):
    start(lab, max_s=300)

    for _ in range(7):
        wait(lab, jump_s)

    assert (state(lab), listed(lab)) == ("inactive", [])
    assert "Failed with result 'timeout'" in journal(lab)


def test_second_unit_of_the_same_name_is_refused(lab):
    start(lab)
    with pytest.raises(SeedFailed, match="already loaded"):
        start(lab)


@on_both_hosts
@pytest.mark.parametrize(
    ("options", "said"),
    [
        ({"limit_gib": 1}, "Broken pipe"),
        ({"folder": "/mnt/nowhere"}, "dd: failed to open"),
        ({"vzdump": f"{VZDUMP} --speed 1"}, "Unknown option: speed"),
        ({"vzdump": f"{VZDUMP} --fleecing 1"}, "'storage' parameter is required"),
        ({"vzdump": f"{VZDUMP} --performance max-workers=0"}, "minimum value of 1"),
        ({"vzdump": f"{VZDUMP} --dumpdir /run/other"}, "dumpdir '/run/other' does not exist"),
        ({"vzdump": f"{VZDUMP} --fleecing 1,storage=local-zfs"}, "not available on node 'pve1'"),
        ({"vzdump": f"{VZDUMP} --compress gzip"}, "unsupported format"),
        ({"vzdump": VZDUMP.replace("vzdump 100", "vzdump 999")}, "unable to find VM '999'"),
    ],
)
def test_failure_is_only_in_the_journal_and_leaves_nothing(lab, host, options, said):
    start(lab, host, **options)
    wait(lab, 700)

    assert (state(lab), files(lab, host), left_on_vm(lab)) == ("inactive", [], (None, []))
    assert said in journal(lab) and "Failed with result 'exit-code'" in journal(lab)


def test_vm_on_another_node_gives_an_empty_stream_that_gets_no_name(lab):
    lab.shell("pve2", "qm create 101")
    start(lab, vzdump=VZDUMP.replace("vzdump 100", "vzdump 101"))
    assert (state(lab), files(lab)) == ("inactive", [])


def test_unit_that_does_not_wait_fails_beside_another_backup(lab):
    lab.fault("backup-job", node="pve1")
    start(lab)
    assert (state(lab), files(lab)) == ("inactive", [])
    assert "(wait = 0)" in journal(lab)


@on_both_hosts
def test_full_storage_fails_the_backup(lab, host):
    start(lab, host)
    lab.fault("storage-full", node=host, storage="local")
    wait(lab, 60)

    assert (state(lab), files(lab, host), left_on_vm(lab)) == ("inactive", [], (None, []))
    assert "No space left on device" in journal(lab)


@pytest.mark.parametrize("fault", ["node-down", "cut-off"])
def test_target_that_goes_away_keeps_the_partial_file(lab, fault):
    start(lab, "pve2")
    wait(lab, 60)
    lab.fault(fault, node="pve2")
    wait(lab, 60)
    lab.clear_faults()

    assert (state(lab), files(lab, "pve2"), left_on_vm(lab)) == ("inactive", [PART], (None, []))


def test_rename_that_cannot_log_in_leaves_a_file_that_is_no_archive(lab):
    start(lab, "pve2")
    lab.fault("ssh-refused", node="pve2")
    wait(lab, 700)

    assert (state(lab), files(lab, "pve2")) == ("inactive", [PART])
    assert not isinstance(lab.look(lambda world: world.nodes["pve2"].files.content(f"{FOLDER}/{PART}")), Archive)
    assert [task["status"] for task in api(lab, "pve1").nodes("pve1").tasks.get(typefilter="vzdump")] == ["OK"]


def test_share_takes_an_archive_and_keeps_the_partial_file_if_it_goes_offline(lab):
    folder = "/mnt/pve/nas/dump"
    lab.shell("pve1", "pvesm add nfs nas --server 192.0.2.9 --export /backups --content backup")
    start(lab, folder=folder)
    wait(lab, 700)
    assert FILE in lab.shell("pve3", "pvesm list nas")

    start(lab, folder=folder)
    lab.fault("storage-offline", storage="nas")
    wait(lab, 60)
    assert (state(lab), files(lab, folder=folder), left_on_vm(lab)) == ("inactive", [PART, FILE], (None, []))


def test_partial_file_that_is_removed_meanwhile_gets_no_name(lab):
    start(lab)
    lab.shell("pve1", f"rm -f {FOLDER}/{PART}")
    wait(lab, 700)
    assert (state(lab), files(lab)) == ("inactive", [])


def test_dying_qemu_fails_the_backup_and_stays_off(lab):
    start(lab)
    lab.fault("oom-kill", vmid=100)
    wait(lab, 10)

    assert (state(lab), files(lab), left_on_vm(lab)) == ("inactive", [], (None, []))
    assert lab.snapshot()["vms"][100]["status"] == "stopped"
    assert "VM 100 not running" in journal(lab)


def test_killed_vzdump_leaves_its_lock_and_an_image_that_qemu_holds(lab):
    start(lab)
    lab.fault("backup-killed", node="pve1")
    wait(lab, 10)
    image = "local-lvm:vm-100-fleece-0"

    assert (state(lab), files(lab), left_on_vm(lab)) == ("inactive", [PART], ("backup", [image]))
    lab.shell("pve1", f"pvesm free {image}")
    start(lab)
    assert "VM is locked (backup)" in journal(lab) and left_on_vm(lab) == ("backup", [image])

    lab.shell("pve1", f"qm unlock 100; qm stop 100; pvesm free {image}")
    assert left_on_vm(lab) == (None, [])


@on_both_hosts
def test_power_cut_leaves_the_partial_file_and_the_image_until_the_next_backup(lab, host):
    start(lab, host)
    wait(lab, 60)
    lab.fault("node-down", node="pve1")
    wait(lab, 60)
    lab.clear_faults()

    assert (state(lab), files(lab, host)) == ("inactive", [PART])
    assert left_on_vm(lab) == (None, ["local-lvm:vm-100-fleece-0"])

    start(lab, host)
    wait(lab, 700)
    assert (files(lab, host), left_on_vm(lab)) == ([FILE], (None, []))


@pytest.mark.parametrize(
    ("options", "line", "said"),
    [
        ("--scope", "true", "the option scope"),
        ("--property=MemoryMax=1G", "true", "the property MemoryMax"),
        ("--property=RuntimeMaxSec=6h", "true", "only in seconds"),
        ("--property=ExecStop=true", "true", "only an ExecStop that"),
        ("", "echo $HOME", "write $$ for $"),
        ("", "tar -c /", "the line 'tar -c /'"),
        ("", "vzdump 100 --stdout > /tmp/a", "the redirection >"),
        ("", "vzdump 100 --stdout | gzip", "a pipe into gzip"),
        ("", "vzdump 100 --stdout | sh -c 'nice dd of=/a'", "a pipe into nice dd"),
        ("", "vzdump 100 --stdout | sh -c 'cd /; dd of=/a'", "a pipe into 'cd /; dd of=/a'"),
        ("", "vzdump 100 --stdout | sh -c 'dd of=/a seek=1'", "dd seek="),
        ("", "vzdump 100 --stdout | sh -c 'prlimit --cpu=1 dd of=/a'", "prlimit --cpu=1"),
        ("", "vzdump 100 --stdout --all | sh -c 'dd of=/a'", "vzdump --all"),
        ("", "vzdump 100 --stdout --script /root/hook | sh -c 'dd of=/a'", "hook scripts"),
        ("", "vzdump 100 | sh -c 'dd of=/a'", "--stdout"),
    ],
)
def test_unit_that_is_not_emulated_is_refused_by_name(lab, options, line, said):
    answer = lab.shell(
        "pve1", f"systemd-run --unit={UNIT} --collect {options} bash -c {shlex.quote(line)} 2>&1; echo $?"
    )
    assert said in answer and answer.endswith("\n1\n")
    assert state(lab) == "inactive"


def test_folder_may_have_any_name(lab):
    folder = "/mnt/it's a $HOME"
    lab.shell("pve2", f"mkdir -p {shlex.quote(folder)}")
    start(lab, "pve2", folder=folder)
    wait(lab, 700)
    assert files(lab, "pve2", folder) == [FILE]


@pytest.mark.parametrize(
    ("fault", "change", "said"),
    [
        ("", ("", ""), "pve2\n0"),
        ("", ("HostKeyAlias=pve2", "HostKeyAlias=pve3"), "Host key verification failed.\n255"),
        ("", ("nodes/pve2", "nodes/gone"), "Host key verification failed.\n255"),
        ("", ("-e none", "-A"), "does not implement ssh -A\n255"),
        ("", ("BatchMode", "ProxyJump"), "does not implement ssh -o ProxyJump\n255"),
        ("", ("root@", "admin@"), "only ssh root@ADDRESS COMMAND\n255"),
        ("node-down", ("", ""), "No route to host\n255"),
        ("ssh-refused", ("", ""), "Connection refused\n255"),
        ("config-missing", ("", ""), "Permission denied (publickey,password).\n255"),
    ],
)
def test_host_logs_in_to_another_only_with_its_key_from_the_cluster(lab, fault, change, said):
    if fault:
        lab.fault(fault, node="pve2")
    assert lab.shell("pve1", f"{ssh_to(lab, 'pve2').replace(*change)} hostname 2>&1; echo $?").endswith(f"{said}\n")

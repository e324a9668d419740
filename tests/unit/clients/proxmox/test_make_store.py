"""The script that makes a store, in real bash. `scripts/real-vm store` runs it with real LVM, ZFS, XFS and systemd.

Here, those programs are shell functions, and a volume is a file that holds its size and its content.
"""

import os
import shutil
import signal
import subprocess
from itertools import count

import pytest

from homelab.clients.proxmox.host_programs.source import read_file

SCRIPT = read_file("make_store.sh")
STORAGE = "homelab-pool-pve1"
POOLS = {"lvmthin": "pve/data", "zfspool": "rpool/data"}
VOLUMES = {"lvmthin": "dev/pve/homelab-backups-data", "zfspool": "dev/zvol/rpool/data/homelab-backups"}
STAND_INS = r"""
# Each call that changes something is a step. The run is killed before the step whose number is KILL_AT.
step() {
    local steps=x
    while read -r _; do steps=x$steps; done <steps
    if test "${#steps}" = "$KILL_AT"; then kill -KILL -- -$$; fi
    echo "$*" >>steps
    if test "$1" = "$FAILING"; then printf '  WARNING: Not this.\n\n  It is broken.\n  Try again.\n' >&2; return 5; fi
}
list() { for file in "$1"/*; do test ! -e "$file" || echo "$2${file#"$3"}"; done; }
create() { test ! -e "$1" && echo "$2 empty" >"$1"; }
resize() { read -r _ content <"$1" && echo "$2 $content" >"$1"; }

lvs() { test "$FAILING" != list && list "dev/$4" '  ' dev/; }
lvcreate() { step create && create "dev/${7%/*}/$6" "${4%m}"; }
lvremove() { step remove && rm "dev/$2"; }
lvrename() { step rename && mv "dev/$1" "dev/$2"; }
lvchange() { test -e "dev/$3"; }
lvextend() { step grow && resize "dev/$3" "${2%m}"; }
zfs() {
    case $1 in
        list) test "$FAILING" != list && echo "$7" && list "dev/zvol/$7" '' dev/zvol/ ;;
        create) step create && create "dev/zvol/$9" "${6%M}" ;;
        destroy) step remove && rm "dev/zvol/$3" ;;
        rename) step rename && mv "dev/zvol/$2" "dev/zvol/$3" ;;
        set) step grow && resize "dev/zvol/$3" "${2//[^0-9]/}" ;;
    esac
}

mkfs.xfs() {
    local device=${*: -1}
    step format "$device" && read -r size _ <"$device" && echo "$size half-formatted" >"$device" &&
        step finish-format && echo "$size xfs" >"$device"
}
blockdev() { read -r size _ <"$2" && echo $((size << 20)); }
udevadm() { test -e "${*: -1}"; }
findmnt() { echo "$(<mounted)"; }
xfs_growfs() { step grow-xfs && read -r size _ <"$(<mounted)" && echo "$size" >xfs-size; }
timeout() { shift && "$@"; }
fstrim() { step trim; }
flock() { test "$FAILING" != lock; }

systemd-escape() { echo "store.${2#--suffix=}"; }
systemctl() {
    if test "$1" = is-enabled; then test -e enabled && return || return 1; fi
    step "$1" || return
    case $1 in
        enable) : >enabled ;;
        start)
            test ! -e mounted || return 0
            while IFS== read -r key value; do test "$key" != What || device=$value; done <"etc/systemd/system/$2"
            read -r _ content <"$device" && test "${content%% *}" = xfs && echo "$device" >mounted ;;
    esac
}

unshare() { shift 5 && IS_MOUNTED=yes "$@"; }
pvesm() {
    step "entry-$1" || return
    case $1 in
        add) test "${IS_MOUNTED-}" && printf '\ndir: %s\n\tpath %s\n' "$3" "$5" >>etc/pve/storage.cfg ;;
        set) others=$(grep -v disable etc/pve/storage.cfg) && echo "$others" >etc/pve/storage.cfg ;;
    esac
}
"""
OTHER_STORAGES = f"dir: {STORAGE}-old\n\tdisable\n\tpath mnt/old\n\nlvmthin: local-lvm\n\tthinpool data\n"


class Host:
    """A folder that takes the place of a host's root directory."""

    def __init__(self, root, kind):
        self.root, self.kind = root, kind
        self.volume = root / VOLUMES[kind]
        self.settings = root / "etc/pve/storage.cfg"
        for folder in (self.volume.parent, self.settings.parent, root / "etc/systemd/system", root / "run"):
            folder.mkdir(parents=True)
        self.settings.write_text(OTHER_STORAGES)

    def run(self, mode="create", size_mib=1000, *, kill_at=0, failing=""):
        script = SCRIPT.replace("/etc/", "etc/").replace("/run/", "run/").replace("devices=/dev", "devices=dev")
        arguments = [mode, self.kind, POOLS[self.kind], str(size_mib), STORAGE, "mnt/store", "pve1"]
        (self.root / "steps").write_text("")
        return subprocess.run(
            ["bash", "-c", STAND_INS + script, "make_store.sh", *arguments],
            cwd=self.root,
            env={"PATH": os.defpath, "KILL_AT": str(kill_at), "FAILING": failing},
            capture_output=True,
            text=True,
            start_new_session=True,
            umask=0o022,
        )

    @property
    def steps(self):
        return (self.root / "steps").read_text().splitlines()

    def read_state(self):
        files = (file for file in self.root.rglob("*") if file.is_file() and file.name != "steps")
        return {str(file.relative_to(self.root)): file.read_text() for file in files}

    def reinstall(self):
        """Lose everything except the volume and the cluster's storage.cfg."""
        shutil.rmtree(self.root / "mnt")
        for name in ("mounted", "enabled", "etc/systemd/system/store.mount"):
            (self.root / name).unlink()


@pytest.fixture(params=POOLS)
def host(request, tmp_path):
    return Host(tmp_path / "host", request.param)


@pytest.fixture
def used_host(host):
    """A host whose store has archives."""
    assert host.run().returncode == 0
    host.volume.write_text("1000 xfs with archives\n")
    return host


def test_new_store_is_mounted_private_and_known_to_proxmox(host):
    result = host.run()

    assert (result.returncode, result.stdout, result.stderr) == (0, "", "")
    assert list(host.volume.parent.iterdir()) == [host.volume]
    assert (host.volume.read_text(), host.read_state()["mounted"]) == ("1000 xfs\n", f"{VOLUMES[host.kind]}\n")
    assert host.settings.read_text() == f"{OTHER_STORAGES}\ndir: {STORAGE}\n\tpath mnt/store\n"
    assert [(host.root / name).stat().st_mode & 0o777 for name in ("mnt/store", "mnt/store/dump")] == [0o700, 0o700]


def test_second_run_changes_nothing(used_host):
    before = used_host.read_state()

    assert used_host.run().returncode == 0
    assert used_host.read_state() == before
    assert "enable" not in used_host.steps  # it would reload systemd every night


def test_run_that_is_killed_at_any_step_is_completed_by_the_next(host, tmp_path):
    host.run()

    for number in count(1):
        killed = Host(tmp_path / str(number), host.kind)
        if killed.run(kill_at=number).returncode != -signal.SIGKILL:
            break
        assert killed.run().returncode == 0
        assert killed.read_state() == host.read_state()
        assert f"format {VOLUMES[host.kind]}" not in killed.steps

    assert number == len(host.steps) + 1


@pytest.mark.parametrize(("size_mib", "expected_mib"), [(2000, 2000), (500, 1000)])
def test_store_grows_but_never_shrinks(used_host, size_mib, expected_mib):
    assert used_host.run(size_mib=size_mib).returncode == 0

    assert used_host.volume.read_text() == f"{expected_mib} xfs with archives\n"
    assert used_host.read_state()["xfs-size"] == f"{expected_mib}\n"


def test_file_system_catches_up_with_a_volume_that_a_killed_run_has_grown(used_host):
    used_host.volume.write_text("2000 xfs with archives\n")

    assert used_host.run(size_mib=2000).returncode == 0
    assert used_host.read_state()["xfs-size"] == "2000\n"


@pytest.mark.parametrize("mode", ["create", "attach"])
def test_damaged_volume_that_looks_empty_is_never_formatted(used_host, mode):
    used_host.reinstall()
    used_host.volume.write_text("1000 empty\n")

    result = used_host.run(mode)

    assert (result.returncode, used_host.volume.read_text()) == (1, "1000 empty\n")
    assert "cannot be mounted" in result.stderr
    assert not {"format", "create", "remove"} & {step.split()[0] for step in used_host.steps}


@pytest.mark.parametrize(
    ("entry", "exit_code", "cause"),
    [
        ("", 3, "was removed"),
        (f"dir: {STORAGE}\n\tdisable\n\tpath mnt/store\n", 3, "is disabled"),
        (f"dir: {STORAGE}\n\tpath mnt/store\n\tdisable 1\n", 3, "is disabled"),
        (f"dir: {STORAGE}\n\tpath mnt/other\n", 1, "is not a directory at mnt/store"),
        (f"nfs: {STORAGE}\n\tpath mnt/store\n", 1, "is not a directory at mnt/store"),
    ],
)
def test_entry_that_the_owner_has_changed_stops_the_creation(used_host, entry, exit_code, cause):
    used_host.settings.write_text(f"{entry}\n{OTHER_STORAGES}")

    result = used_host.run(size_mib=2000)

    assert (result.returncode, cause in result.stderr, used_host.steps) == (exit_code, True, [])


def test_entry_that_a_reinstalled_host_has_left_gets_a_new_volume(host):
    settings = f"dir: {STORAGE}\n\tpath mnt/store\n\tdisable 0\n\n{OTHER_STORAGES}"
    host.settings.write_text(settings)

    assert host.run().returncode == 0
    assert (host.volume.read_text(), host.settings.read_text()) == ("1000 xfs\n", settings)


@pytest.mark.parametrize("entry", ["", f"\ndir: {STORAGE}\n\tdisable\n\tpath mnt/store\n"], ids=["lost", "disabled"])
def test_attaching_brings_back_the_unit_and_the_entry_but_does_not_grow(used_host, entry):
    before = used_host.read_state()
    used_host.reinstall()
    used_host.settings.write_text(OTHER_STORAGES + entry)

    assert used_host.run("attach", size_mib=2000).returncode == 0

    after = used_host.read_state()
    settings = after.pop("etc/pve/storage.cfg")
    assert after.items() < before.items()
    assert len(after) == len(before) - 1
    assert settings.endswith(f"dir: {STORAGE}\n\tpath mnt/store\n")


def test_attaching_creates_nothing(host):
    host.run(kill_at=4)  # it leaves a formatted volume with the temporary name

    assert (host.run("attach").returncode, host.steps) == (4, [])


@pytest.mark.parametrize("mode", ["create", "attach"])
@pytest.mark.parametrize("failing", ["list", "lock", "storage.cfg"])
def test_state_that_cannot_be_read_is_not_taken_for_a_missing_store(host, mode, failing):
    if failing == "storage.cfg":
        host.settings.unlink()

    result = host.run(mode, failing=failing)

    assert (result.returncode, result.stderr.count("\n"), host.steps) == (1, 1, [])


@pytest.mark.parametrize(("failing", "program"), [("finish-format", "mkfs.xfs"), ("entry-add", "pvesm")])
def test_failed_step_is_one_line_and_leaves_no_finished_volume(host, failing, program):
    result = host.run(failing=failing)

    assert (result.returncode, result.stderr) == (1, f"{program} has failed: It is broken.\n")
    assert not host.volume.exists()


def test_pool_that_cannot_trim_still_gets_a_store(host):
    result = host.run(failing="trim")

    assert (result.returncode, result.stderr, host.steps[-1]) == (0, "", "trim")


def test_other_file_system_at_the_path_is_left_alone(used_host):
    (used_host.root / "mounted").write_text("etc/pve/storage.cfg\n")

    result = used_host.run(size_mib=2000)

    assert (result.returncode, result.stderr) == (1, "something else is mounted at mnt/store\n")
    assert "grow-xfs" not in used_host.steps

"""scripts/acceptance tells its whole story beside a user's cluster, and leaves nothing behind."""

import json
import os
import re
import signal
from pathlib import Path

import pytest

from support import library
from support.scenarios.acceptance import Acceptance
from support.scenarios.world import address, asked, trusting

USERS_FILES = {
    "kubeconfig": "apiVersion: v1\nkind: Config\n",
    ".ssh/known_hosts": "",
    ".cache/homelab/image.img": "an image",
    ".local/share/homelab/backups/backup.tar.gz": "a backup",
    ".local/state/homelab/trust/known_hosts": "",
}
USERS_IMAGE = "/var/lib/vz/import/noble-server-cloudimg-amd64-0123456789ab.qcow2"
STORE = "homelab-local-lvm-pve1"
STORE_PATH = f"/mnt/pve/{STORE}"


@pytest.fixture
def acceptance(lab, shared_clock, tmp_path, capsys):
    user = Acceptance(lab, shared_clock, tmp_path, capsys)
    for name, text in USERS_FILES.items():
        (user.home / name).parent.mkdir(parents=True, exist_ok=True)
        (user.home / name).write_text(text)
    trusting(user.home)
    return user


def write_env(acceptance, **settings):
    return str(acceptance.lab.write_env(acceptance.home / ".env", **settings))


def make_stable(lab, release):
    """As on the internet, the stable release is the newest of its minor version."""
    channels = [{"name": name, "latest": release} for name in ("stable", release.rpartition(".")[0])]
    lab.publish("/k3s/channels", json.dumps({"data": channels}).encode())


def read_everything(acceptance):
    """Return the state of Proxmox, of the user's k3s cluster, and of the home directory."""
    seen = acceptance.lab.snapshot()
    seen["k3s"] = [cluster for cluster in seen["k3s"] if "k3s-server" in cluster["nodes"]]
    return seen | {"home": {path: path.is_file() and path.read_bytes() for path in acceptance.home.rglob("*")}}


def list_dumps(lab, host="pve1"):
    return lab.shell(host, "ls /var/lib/vz/dump").split()


def list_stores(lab, host="pve1"):
    """Return the storage entries, volumes and mount units of stores."""
    volumes = "lvs --noheadings --options lv_full_name pve; zfs list -H -o name -d 1 rpool/data"
    lines = lab.shell(host, f"{volumes}; cat /etc/pve/storage.cfg; ls /etc/systemd/system || true").splitlines()
    return [line for line in lines if "homelab" in line]


def list_steps(run):
    return dict(re.findall(r"(?m)^(\S.*?)  +(ok|skipped|FAILED|interrupted) ", str(run.out)))


def assert_can_be_pasted(lab, run):
    assert lab.env["API_TOKEN"].partition("=")[2] not in run.text
    assert re.findall(r"\d+\.\d+\.\d+\.\d+|pve\d|acceptance-|k3s-vm", str(run.out)) == []


def test_whole_story_passes_and_leaves_the_users_cluster_alone(lab, acceptance):
    lab.reset("healthy", without="pve3")  # so the lowest free VMID is that of a missing VM
    make_stable(lab, "v1.36.3+k3s1")
    lab.shell("pve2", f"mkdir -p {Path(USERS_IMAGE).parent}; echo older > {USERS_IMAGE}")
    env = write_env(acceptance)
    before = read_everything(acceptance)
    writes_before = len(lab.writes)

    def let_the_users_run_work():
        lab.shell("pve1", "pvesh create /pools --poolid homelab-run --comment 'a run on another machine'")
        lab.later(100, lambda: lab.shell("pve1", "pvesh delete /pools/homelab-run"))

    acceptance.after["create-cluster --dry-run"] = let_the_users_run_work

    run = acceptance("--env", env, "--host", "pve2", "--yes", VM_NAME_2="k3s-vm-pve2", K3S_EXISTING_NODE_IP="nowhere")

    assert run.exit_code == 0, run.text
    assert list(list_steps(run).values()) == ["ok"] * 14
    assert re.search(r"(?s)homelab +\d.*Proxmox +9.*OS +Ubuntu.*Passed in", str(run.out))
    assert "v1.36.2+k3s1, upgraded to v1.36.3+k3s1" in run.out
    assert_can_be_pasted(lab, run)
    assert read_everything(acceptance) == before
    assert list_dumps(lab, "pve2") == list_stores(lab, "pve2") == []
    assert any("qmrestore homelab-local-zfs-pve2:" in write.what for write in lab.writes)
    written_vmids = set(re.findall(r"/qemu/(\d+)", " ".join(write.what for write in lab.writes[writes_before:])))
    assert written_vmids == set(re.findall(r"vmid=(\d+)", str(run.err))) and "102" not in written_vmids
    assert "Waiting for another run of homelab to end." in run.err
    assert re.search(r"with \d+ warnings? from homelab", str(run.out)) and "\nwarning: " in str(run.err), run.text


def test_steps_that_cannot_be_tried_are_skipped_and_the_image_of_missing_vms_is_kept(lab, acceptance):
    lab.shell("pve1", f"mkdir -p {Path(USERS_IMAGE).parent}; echo older > {USERS_IMAGE}")
    make_stable(lab, "v1.33.5+k3s1")
    env = write_env(acceptance)
    before = read_everything(acceptance)

    run = acceptance("--env", env, "--no-vm-backup", "--yes")

    assert run.exit_code == 0, run.text
    assert [step for step, status in list_steps(run).items() if status != "ok"] == [
        "Back up its VM",
        "Delete and restore its VM",
        "Repeat both with a store",
        "Upgrade k3s",
        "Destroy the cluster",
    ]
    assert "skipped no patch release before v1.33.5+k3s1 is available" in " ".join(run.out.split())
    assert read_everything(acceptance) == before


def test_termination_while_a_vm_is_created_leaves_nothing_behind(lab, acceptance):
    lab.reset("healthy")
    env = write_env(acceptance)
    before = read_everything(acceptance)
    signals = [signal.SIGTERM]

    def terminate(arrival):
        if signals and re.fullmatch(r"POST /nodes/pve2/qemu", asked(arrival)):
            os.kill(os.getpid(), signals.pop())

    lab.on_request(terminate)

    run = acceptance("--env", env, "--host", "pve2", "--yes")

    assert run.exit_code == 130, run.text
    assert list_steps(run) == {"Create a cluster": "interrupted", "Clean up": "ok"}
    assert read_everything(acceptance) == before


@pytest.mark.parametrize("trouble", ["killed", "interrupted"])
def test_backup_of_the_vm_that_does_not_finish_leaves_nothing_behind(lab, acceptance, trouble):
    env = write_env(acceptance)
    before = read_everything(acceptance)
    troubles = {
        "killed": lambda: lab.fault("backup-killed", node="pve1"),
        "interrupted": lambda: os.kill(os.getpid(), signal.SIGTERM),
    }

    def disturb(arrival):
        if "systemctl is-active homelab-backup-" in asked(arrival):
            troubles.pop(trouble, lambda: None)()

    lab.on_request(disturb)

    run = acceptance("--env", env, "--yes")

    outcome = "FAILED" if trouble == "killed" else "interrupted"
    assert list(list_steps(run).items())[-2:] == [("Back up its VM", outcome), ("Clean up", "ok")], run.text
    assert_can_be_pasted(lab, run)
    assert read_everything(acceptance) == before
    assert list_dumps(lab) == []


def test_damaged_archive_fails_the_restore_and_leaves_nothing_behind(lab, acceptance):
    env = write_env(acceptance)
    before = read_everything(acceptance)

    def damage(arrival):
        if archive := re.search(r"qmrestore (\S+)", asked(arrival)):
            lab.fault("backup-damaged", node="pve1", volume=archive[1], verified=0)

    lab.on_request(damage)

    run = acceptance("--env", env, "--yes")

    assert list(list_steps(run).items())[-2:] == [("Delete and restore its VM", "FAILED"), ("Clean up", "ok")], run.text
    assert read_everything(acceptance) == before
    assert list_dumps(lab) == []


def test_store_that_shares_nothing_fails_and_stays_only_for_a_file_of_somebody_else(lab, acceptance):
    env = write_env(acceptance)
    before = read_everything(acceptance)

    def stop_sharing(arrival):
        if "systemd-run" in asked(arrival) and STORE_PATH in asked(arrival):
            library.change_store(lab, "pve1", shares_blocks=False)
            lab.shell("pve1", f"echo backup > {STORE_PATH}/dump/other.vma.zst")

    lab.on_request(stop_sharing)

    run = acceptance("--env", env, "--yes")

    assert list(list_steps(run).items())[-2:] == [("Repeat both with a store", "FAILED"), ("Clean up", "ok")], run.text
    assert "do not share their blocks" in run.err
    assert lab.shell("pve1", f"ls {STORE_PATH}/dump").split() == ["other.vma.zst"]
    assert "it holds other files now" in run.err
    assert read_everything(acceptance)["vms"] == before["vms"]


@pytest.mark.parametrize("has_entry", [True, False])
def test_store_of_the_user_is_neither_used_nor_removed(lab, acceptance, has_entry):
    lab.shell("pve1", f"bash -c script make_store.sh create lvmthin pve/data 200000 {STORE} {STORE_PATH} pve1")
    if not has_entry:
        lab.shell("pve1", f"pvesm remove {STORE}")
    stores_before = list_stores(lab)
    env = write_env(acceptance)
    failing_start = {"do": "error", "method": "POST", "path": "/nodes/pve1/qemu/*/status/start"}
    acceptance.after[""] = lambda: lab.fault("on", **failing_start)  # this ends the test after the store's step

    run = acceptance("--env", env, "--yes")

    assert "skipped the pool has a store already" in " ".join(run.out.split()), run.text
    assert list_steps(run)["Clean up"] == "ok"
    assert list_stores(lab) == stores_before
    assert [write.what for write in lab.writes if STORE in write.what] == []


def test_termination_during_a_backup_into_the_store_leaves_nothing_behind(lab, acceptance):
    env = write_env(acceptance)
    before = read_everything(acceptance)
    signals = [signal.SIGTERM]

    def terminate(arrival):
        if signals and "systemd-run" in asked(arrival) and STORE_PATH in asked(arrival):
            os.kill(os.getpid(), signals.pop())

    lab.on_request(terminate)

    run = acceptance("--env", env, "--yes")

    assert list(list_steps(run).items())[-2:] == [("Repeat both with a store", "interrupted"), ("Clean up", "ok")]
    assert read_everything(acceptance) == before
    assert list_stores(lab) == []


def test_failed_step_is_named_and_a_later_run_finishes_a_failed_cleanup(lab, acceptance):
    env = write_env(acceptance)
    before = read_everything(acceptance)
    lab.fault("on", do="error", method="POST", path="/nodes/pve1/qemu/*/status/start", text="no KVM on pve1")
    acceptance.after["create-cluster"] = lambda: lab.fault("node-down", node="pve1")

    run = acceptance("--env", env, "--yes")

    assert run.exit_code == 1, run.text
    assert list_steps(run) == {"Create a cluster": "FAILED", "Clean up": "FAILED"}
    assert 'in the step "Create a cluster"' in run.out
    assert_can_be_pasted(lab, run)
    assert "no KVM on pve1" in Path(re.findall(r"The full log is in (\S+)", str(run.err))[0]).read_text()
    assert "scripts/acceptance --clean-up" in run.err
    lab.clear_faults()
    assert read_everything(acceptance) != before

    assert acceptance("--clean-up").exit_code == 0
    assert read_everything(acceptance) == before


def test_address_of_another_machine_is_refused_before_anything_is_created(lab, acceptance):
    env = write_env(acceptance, K3S_EXISTING_NODE_IP=None)
    addresses = f"{lab.network.guest(200)},{address(lab, 'k3s-server')}"

    run = acceptance("--env", env, "--addresses", addresses, "--yes")

    assert run.exit_code == 2, run.text
    assert "another machine on the network" in run.err
    assert lab.writes == []

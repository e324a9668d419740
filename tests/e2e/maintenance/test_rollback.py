"""`restore --rollback` returns a cluster to the data and k3s version that it had before an upgrade."""

from __future__ import annotations

import json
import re
import shutil
import tarfile
from pathlib import Path

import pytest
from cryptography.hazmat.primitives.asymmetric import ed25519
from cryptography.hazmat.primitives.serialization import Encoding, PrivateFormat, PublicFormat

from pvelab.lab import Lab
from support.clock import SteppingClock
from support.scenarios.harness import Homelab, Run
from support.scenarios.interruptions import killed_at_command
from support.scenarios.long_waits import with_sparse_polling
from support.scenarios.releases import NEXT_MINOR, NEXT_RELEASE, PATCH, PRESENT
from support.scenarios.world import ALL_MEMBERS, before, k3s, power_off, ready_members, voters

pytestmark = with_sparse_polling


SERVER = "k3s-server"
READ_CONFIG = "cat /etc/rancher/k3s/config.yaml /etc/systemd/system/k3s*.service* || true"
ROLL_BACK = ("restore", "--rollback", "--yes")


def releases(lab: Lab) -> set[str]:
    return {node["version"] for node in k3s(lab)["nodes"].values()}


def create_config_map(lab: Lab, name: str, server: str = SERVER) -> None:
    text = json.dumps({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": name, "namespace": "default"}})
    lab.shell(server, f"echo '{text}' | kubectl create -f -")


def config_maps(lab: Lab, server: str = SERVER) -> list[str]:
    return lab.shell(server, "kubectl get configmaps -n default -o name").split()


def upgrade(lab: Lab, homelab: Homelab, target: str = PATCH, **settings: str) -> Path:
    """Upgrade between creating the objects `early` and `late`, and return the backup."""
    create_config_map(lab, "early")
    run = homelab("upgrade", "--to", target, "--yes", **settings)
    assert run.exit_code == 0, run.text
    create_config_map(lab, "late")
    (backup,) = homelab.home.glob(".local/share/homelab/backups/*")
    return backup


def assert_is_rolled_back(lab: Lab, members: set[str] = ALL_MEMBERS) -> None:
    assert (releases(lab), ready_members(lab), set(k3s(lab)["nodes"])) == ({PRESENT}, members, members)
    assert config_maps(lab) == ["configmap/early"]
    assert k3s(lab)["lost_writes"] == []


def test_upgrade_across_etcd_versions_is_undone_on_all_nodes(lab: Lab, homelab: Homelab) -> None:
    lab.reset("healthy")
    upgrade(lab, homelab, NEXT_MINOR)
    configs = {name: lab.shell(name, READ_CONFIG) for name in ALL_MEMBERS}
    written = len(lab.writes)

    dry_run = homelab("restore", "--rollback", "--dry-run")
    refused = homelab.at_terminal("n\n", "restore", "--rollback")
    unasked = homelab("restore", "--rollback")
    assert (dry_run.exit_code, refused.exit_code, unasked.exit_code, lab.writes[written:]) == (0, 1, 2, []), (
        dry_run.text
    )

    run = homelab(*ROLL_BACK, K3S_VERSION=NEXT_RELEASE)

    assert run.exit_code == 0, run.text
    assert "Rollback complete" in run.out
    assert f"K3S_VERSION={NEXT_RELEASE} is newer than the cluster now" in run.err
    assert_is_rolled_back(lab)
    assert len(voters(lab)) == 3
    assert {name: lab.shell(name, READ_CONFIG) for name in ALL_MEMBERS} == configs
    assert not [path for name in ALL_MEMBERS for path in lab.files(name) if "homelab-rollback" in path]
    rebuilt = homelab("--replace", "pve3", K3S_VERSION=NEXT_RELEASE)
    assert (rebuilt.exit_code, releases(lab)) == (0, {PRESENT}), rebuilt.text


def test_sqlite_upgrade_is_undone_from_an_encrypted_backup_in_the_default_directory(lab: Lab, homelab: Homelab) -> None:
    lab.reset("healthy", datastore="sqlite", without="pve1+pve2")
    key = ed25519.Ed25519PrivateKey.generate()
    protection = PrivateFormat.OpenSSH.encryption_builder().kdf_rounds(1).build(b"open sesame")
    (homelab.home / "key").write_bytes(key.private_bytes(Encoding.PEM, PrivateFormat.OpenSSH, protection))
    recipient = key.public_key().public_bytes(Encoding.OpenSSH, PublicFormat.OpenSSH).decode()
    settings = {"BACKUP_RECIPIENTS": recipient, "BACKUP_DIR": str(homelab.home / "unmounted")}
    backup = upgrade(lab, homelab, **settings)

    without_key = homelab(*ROLL_BACK, **settings)
    assert (without_key.exit_code, releases(lab)) == (2, {PATCH}), without_key.text
    assert f"cannot decrypt {backup}" in without_key.err

    run = homelab.at_terminal("typo\nopen sesame\ny\n", "restore", "--rollback", "--identity", "key", **settings)

    assert (run.exit_code, "sesame" in run.text) == (0, False), run.text
    assert_is_rolled_back(lab, {SERVER, "k3s-vm-pve3"})


@pytest.mark.parametrize(
    ("commands", "is_resumed"),
    [
        (("mv /var/lib/rancher/k3s/server/db", "homelab-restore.snapshot /var"), False),
        (("restart --no-block k3s-agent",), True),
    ],
    ids=["twice-before-the-database-is-loaded", "afterwards"],
)
def test_killed_rollback_blocks_other_commands_until_it_is_resumed(
    lab: Lab, homelab: Homelab, commands: tuple[str, ...], is_resumed: bool
) -> None:
    lab.reset("healthy")
    backup = upgrade(lab, homelab)
    for command in commands:
        with killed_at_command(command):
            homelab(*ROLL_BACK)
        for words in ((), ("upgrade", "--yes")):
            blocked = homelab(*words)
            assert (blocked.exit_code, f"restore --rollback {backup}" in blocked.err) == (1, True), blocked.text

    run = homelab(*ROLL_BACK)

    assert run.exit_code == 0, run.text
    assert ("Resuming the rollback" in run.out) == is_resumed
    old_databases = re.findall(r"/var/\S+/db\.before-\S+", run.out)
    assert len(old_databases) == 1, run.out
    assert f"is kept on {SERVER}, k3s-vm-pve1, k3s-vm-pve2 in {old_databases[0]}" in run.out
    assert "token" in lab.shell(SERVER, f"ls {old_databases[0]}").split()
    assert "partial" not in old_databases[0]
    assert_is_rolled_back(lab)
    assert len(voters(lab)) == 3


def follow(homelab: Homelab, text: str, verb: str) -> Run:
    """Run the first command with this verb that the text suggests."""
    return homelab(*re.findall(rf" ({verb} k3s-.*)", text)[0].split(), "--yes")


def test_vms_that_hang_or_crash_in_an_interrupted_rollback_get_one_hint_that_works(
    lab: Lab, homelab: Homelab, shared_clock: SteppingClock
) -> None:
    lab.reset("healthy")
    upgrade(lab, homelab)
    with killed_at_command("--cluster-reset"):
        homelab(*ROLL_BACK)
    lab.fault("panic", machine="k3s-vm-pve1")
    lab.fault("panic", machine="k3s-vm-pve3")
    power_off(lab, "pve2")
    shared_clock.advance(1200)
    for words in (("restart", "k3s-vm-pve2"), ("restart", "--all"), ("rebuild", "k3s-vm-pve2")):
        assert "an earlier `homelab restore --rollback` is not finished" in homelab(*words, "--yes").err
    assert "VM k3s-vm-pve2 (vmid=101) is not running" in homelab(*ROLL_BACK, "--dry-run").err

    restarted = follow(homelab, homelab(*ROLL_BACK).err, "restart")

    assert (restarted.exit_code, "restore --rollback /" in restarted.err) == (0, True), restarted.text
    assert homelab("rebuild", "k3s-vm-pve1", "--yes").exit_code == 1, "it responds, so only the rollback can help it"
    assert homelab(*ROLL_BACK).exit_code == 0
    assert_is_rolled_back(lab)


def test_only_server_that_no_longer_boots_is_rebuilt_in_an_interrupted_rollback(
    lab: Lab, homelab: Homelab, shared_clock: SteppingClock
) -> None:
    server = "k3s-vm-pve1"
    lab.reset("self-founded", servers=1)
    members = ready_members(lab)
    create_config_map(lab, "early", server)
    assert homelab("upgrade", "--to", NEXT_MINOR, "--yes").exit_code == 0
    create_config_map(lab, "late", server)
    with killed_at_command("--cluster-reset"):
        homelab(*ROLL_BACK)
    lab.fault("broken-system", vm=server)
    power_off(lab, "pve1")
    shared_clock.advance(1200)

    restarted = follow(homelab, homelab(*ROLL_BACK).err, "restart")
    assert (restarted.exit_code, re.findall(" (restart|restore) (?:k3s|--)", restarted.err)) == (1, []), restarted.text
    rebuilt = follow(homelab, restarted.err, "rebuild")

    assert rebuilt.exit_code == 0, rebuilt.text
    assert lab.shell(server, "systemctl is-active k3s || true").strip() == "inactive"
    for words in (ROLL_BACK, ("status",)):
        run = homelab(*words)
        assert run.exit_code == 0, run.text
    assert (releases(lab), ready_members(lab), config_maps(lab, server)) == ({PRESENT}, members, ["configmap/early"])


def test_interrupted_rollback_can_continue_without_an_agent_that_no_longer_boots(lab: Lab, homelab: Homelab) -> None:
    lab.reset("healthy")
    upgrade(lab, homelab)
    with killed_at_command("--cluster-reset"):
        homelab(*ROLL_BACK)
    lab.fault("broken-system", vm="k3s-vm-pve3")
    power_off(lab, "pve3")

    for words in ((*ROLL_BACK, "--off", "k3s-vm-pve3"), ("rebuild", "k3s-vm-pve3", "--yes")):
        run = homelab(*words)
        assert run.exit_code == 0, run.text
    assert ready_members(lab) == ALL_MEMBERS


def test_failed_upgrade_is_undone_although_no_server_responds(lab: Lab, homelab: Homelab) -> None:
    lab.reset("self-founded", servers=1)
    members = ready_members(lab)
    lab.fault("bad-release", version=NEXT_RELEASE, machine="k3s-vm-pve1")
    assert homelab("upgrade", "--to", NEXT_MINOR, "--yes").exit_code == 1
    lab.shell("k3s-vm-pve1", "systemctl stop k3s")
    lab.fault("bad-release", version=PRESENT, machine="k3s-vm-pve3")

    failed = homelab(*ROLL_BACK)
    assert (failed.exit_code, "k3s-vm-pve3 did not become Ready" in failed.err) == (1, True), failed.text
    assert "The rollback is not finished" in failed.err
    lab.clear_faults()
    run = homelab(*ROLL_BACK)

    assert (run.exit_code, releases(lab), ready_members(lab)) == (0, {PRESENT}, members), run.text


def test_node_that_is_down_stops_the_rollback_unless_it_can_be_left_out(lab: Lab, homelab: Homelab) -> None:
    lab.reset("healthy")
    upgrade(lab, homelab)
    power_off(lab, "pve2", "pve3")

    server_down = homelab(*ROLL_BACK, "--off", "k3s-vm-pve2")
    assert (server_down.exit_code, "qm start 101" in server_down.err) == (1, True), server_down.text
    starts_on_boot = homelab(*ROLL_BACK, "--off", "k3s-vm-pve2", NODE_ENABLED_2="0")
    assert (starts_on_boot.exit_code, "qm set 101 --onboot 0" in starts_on_boot.err) == (1, True), starts_on_boot.text
    lab.shell("pve2", "qm set 101 --onboot 0")
    agent_down = homelab(*ROLL_BACK, "--off", "k3s-vm-pve2", NODE_ENABLED_2="0")
    assert (agent_down.exit_code, "add --off k3s-vm-pve3" in agent_down.err) == (1, True), agent_down.text
    assert config_maps(lab) == ["configmap/early", "configmap/late"]

    run = homelab(*ROLL_BACK, "--off", "k3s-vm-pve2", "--off", "k3s-vm-pve3", NODE_ENABLED_2="0")

    assert (run.exit_code, "k3s-vm-pve3 was not rolled back" in run.err) == (0, True), run.text
    assert set(k3s(lab)["nodes"]) == ALL_MEMBERS - {"k3s-vm-pve2"}
    assert (config_maps(lab), len(voters(lab))) == (["configmap/early"], 2)


def test_missing_backup_is_named_and_a_snapshot_of_an_earlier_version_is_used(lab: Lab, homelab: Homelab) -> None:
    lab.reset("fresh")
    none = homelab(*ROLL_BACK)
    assert (none.exit_code, "there is no backup from an upgrade" in none.err) == (2, True), none.text
    backup = upgrade(lab, homelab)
    snapshot = homelab.state_folder() / "snapshots" / f"{PRESENT}-2026-01-01T00-00-00Z"
    snapshot.parent.mkdir()
    with tarfile.open(backup) as tar:
        snapshot.write_bytes(tar.extractfile("etcd.snapshot").read())
        Path(f"{snapshot}.token").write_bytes(tar.extractfile("token").read())
    shutil.rmtree(backup.parent)

    missing = homelab(*ROLL_BACK)
    assert (missing.exit_code, f"{backup}, is not available" in missing.err) == (2, True), missing.text
    assert f"restore --rollback {snapshot}" in homelab("restore", str(snapshot)).err
    (homelab.state_folder() / "journal.jsonl").unlink()
    run = homelab(*ROLL_BACK)

    assert run.exit_code == 0, run.text
    assert_is_rolled_back(lab, {SERVER})


def test_later_agents_rejoin_although_one_fails_and_rotated_keys_move_aside(lab: Lab, homelab: Homelab) -> None:
    lab.reset("healthy", without="pve2+pve3")
    assert homelab("backup").exit_code == 0
    assert homelab(K3S_ROLE_2="agent", K3S_ROLE_3="agent").exit_code == 0
    cred = "/var/lib/rancher/k3s/server/cred"
    lab.shell("k3s-vm-pve1", f"mkdir -p {cred}; echo rotated > {cred}/encryption-config.json; touch {cred}/mine")
    lab.fault("bad-release", version=PRESENT, machine="k3s-vm-pve2")

    failed = homelab(*ROLL_BACK, "latest")
    assert (failed.exit_code, ready_members(lab)) == (1, ALL_MEMBERS - {"k3s-vm-pve2"}), failed.text
    lab.clear_faults()
    run = homelab(*ROLL_BACK)

    assert (run.exit_code, ready_members(lab), k3s(lab)["tokens"]) == (0, ALL_MEMBERS, []), run.text
    assert not [path for name in ALL_MEMBERS for path in lab.files(name) if "homelab-rollback" in path]
    kept = cred.replace("cred", "db.before-*/cred/encryption-config.json")
    assert lab.shell("k3s-vm-pve1", f"ls {cred}; cat {kept}").split() == ["mine", "rotated"]


def test_rollback_continues_after_the_connection_to_a_vm_was_lost(lab: Lab, homelab: Homelab) -> None:
    lab.reset("healthy", without="pve1+pve2")
    create_config_map(lab, "early")
    assert homelab("backup").exit_code == 0

    def close_ssh_briefly() -> None:
        lab.fault("guest-ssh", machine="k3s-vm-pve3")
        lab.later(12, lab.clear_faults)

    before(lab, ".*systemctl disable.*", close_ssh_briefly)

    run = homelab(*ROLL_BACK, "latest")

    assert run.exit_code == 0, run.text
    assert_is_rolled_back(lab, {SERVER, "k3s-vm-pve3"})


def test_reset_that_loses_a_race_in_k3s_is_tried_once_more(lab: Lab, homelab: Homelab) -> None:
    lab.reset("fresh")
    upgrade(lab, homelab)
    lab.fault("reset-race", times=3)

    failed = homelab(*ROLL_BACK)

    assert 'Get "https://127.0.0.1:6443/cacerts": remote error: tls: internal error' in failed.err, failed.text
    assert (failed.exit_code, "older backup" in failed.err) == (1, False)

    run = homelab(*ROLL_BACK)

    assert run.exit_code == 0, run.text
    assert_is_rolled_back(lab, {SERVER})


def test_disks_in_the_directory_of_k3s_stay_in_use_even_with_an_old_killall(lab: Lab, homelab: Homelab) -> None:
    lab.reset("self-founded", servers=1)
    name = "k3s-vm-pve1"
    database = "/var/lib/rancher/k3s/server/db"
    storage = "/var/lib/rancher/k3s/storage"
    for number, place in enumerate((database, storage), start=1):
        lab.shell("pve1", f"qm set 100 --scsi{number} {lab.system_disk(100).partition(':')[0]}:8,serial=own{number}")
        device = f"/dev/sd{'bcd'[number]}"
        lab.wait_until(lambda device=device: lab.shell(name, f"ls {device} || true") == f"{device}\n")
        lab.shell(name, f"systemctl stop k3s; mkdir -p {place}; mv {place} /root/old; mkdir {place}")
        lab.shell(name, f"mkfs.ext4 -q {device}; echo '{device} {place} ext4 nofail 0 2' >> /etc/fstab; mount {place}")
        lab.shell(name, f"rsync -aHAXSx /root/old/ {place}/; rm -r /root/old; systemctl daemon-reload")
    lab.shell(name, f"echo precious > {storage}/photo; systemctl start k3s")
    killall = "/usr/local/bin/k3s-killall.sh"
    lab.shell(
        name, f"cp -p {killall} /root/killall; echo '#!/bin/sh' > {killall}; echo 'sh /root/killall' >> {killall}"
    )
    lab.shell(name, f"echo 'umount {storage} && rm -rf {storage}' >> {killall}")
    lab.wait_until(lambda: name in ready_members(lab))
    create_config_map(lab, "early", name)
    assert homelab("backup").exit_code == 0
    create_config_map(lab, "late", name)

    run = homelab("restore", "--rollback", "latest", "--yes")

    assert run.exit_code == 0, run.text
    assert (config_maps(lab, name), lab.shell(name, f"cat {storage}/photo")) == (["configmap/early"], "precious\n")
    assert f" {database} " in lab.shell(name, "cat /proc/mounts")

"""Backing up the cluster to one file, manually or daily, and reporting failures."""

from __future__ import annotations

import errno
import json
import os
import sqlite3
import tarfile
from pathlib import Path
from typing import Any

import pytest

from pvelab.lab import Lab
from support.clock import SteppingClock
from support.scenarios.harness import Homelab, over_api_and_ssh
from support.scenarios.interruptions import killed_at_command
from support.scenarios.world import ALL_MEMBERS, NO_JOIN, before, servers, uuid_of, vm_on

HOUR_S = 3600
SNAPSHOTS = "/var/lib/rancher/k3s/server/db/snapshots"


def usual(homelab: Homelab) -> Path:
    return homelab.home / ".local/share/homelab/backups"


def files(homelab: Homelab) -> list[Path]:
    return sorted(usual(homelab).glob("*"))


def inside(path: Path) -> dict[str, bytes]:
    with tarfile.open(path) as tar:
        return {entry.name: tar.extractfile(entry).read() for entry in tar}


def manifest(path: Path) -> dict[str, Any]:
    return json.loads(inside(path)["manifest.json"])


def unwrapped(text: str) -> str:
    return " ".join(text.split())


def left_on_servers(lab: Lab) -> list[str]:
    return [path for name in servers(lab) for path in lab.files(name) if "backup-by-homelab" in path]


def snapshots_taken(lab: Lab) -> int:
    return sum(any({"etcd-snapshot", "save"} <= set(words) for words in one.programs) for one in lab.requests)


# --- manual backups ----------------------------------------------------------------------------------------------


@over_api_and_ssh
@pytest.mark.core
def test_one_private_file_holds_the_cluster_and_its_vm_settings(lab: Lab, homelab: Homelab, via: str) -> None:
    lab.reset("healthy")
    lab.fault("pod-on", node="k3s-vm-pve3", kind="local-path")
    volume = "/var/lib/rancher/k3s/storage/pvc-web-0-data"
    lab.shell("k3s-vm-pve3", f"mkdir -p {volume}; echo a film > {volume}/film")
    lab.shell("pve3", "vzdump 102 --storage local --mode snapshot && sleep 10800")
    secrets = {"CLOUD_PASSWORD": "canary-word", "PING_URL": "https://ping.example/canary-ping"}
    env_file, writes = lab.write_env(homelab.home / "lab.env", **secrets), len(lab.writes)

    run = homelab.with_file(env_file, {"CPU_RATIO_2": "0.25", "OTHER": "canary"}, "backup", "--via", via)

    assert run.exit_code == 0, run.text
    (path,) = files(homelab)
    assert (path.stat().st_mode & 0o777, path.parent.stat().st_mode & 0o777) == (0o600, 0o700)
    held, described = inside(path), manifest(path)
    assert run.out.splitlines() == [
        f"Created and verified the backup {path}",
        "",
        f"Included      the etcd database and token of k3s {described['k3s_release']}, "
        "the k3s configuration of 4 nodes, and 3 VM definitions",
        "Not included  the data of 1 volume",
        "              default/web-0-data: 8 KiB on k3s-vm-pve3",
        "Encrypted     no. It has the cluster's root credentials, so keep it private, or set BACKUP_RECIPIENTS.",
        "VM backups    none for k3s-vm-pve1, k3s-vm-pve2; 3h ago on local for k3s-vm-pve3",
    ]
    token = lab.shell("k3s-vm-pve1", "cat /var/lib/rancher/k3s/server/token").strip()
    assert held["token"].decode() == token
    assert token not in run.text
    assert {name.split("/")[1] for name in held if name.endswith("/unit")} == ALL_MEMBERS
    members = {one["name"]: one for one in described["members"]}
    assert (set(members), members["k3s-server"]["vm"]) == (ALL_MEMBERS, None)
    (vmid, vm), third = vm_on(lab, "pve3"), members["k3s-vm-pve3"]
    assert (third["is_server"], third["vm"]["node"], third["vm"]["vmid"]) == (False, "pve3", vmid)
    assert third["vm"]["values"]["smbios1"] == f"uuid={uuid_of(vm)}"
    env = json.loads(held["env.json"])
    assert (env["NODE_1"], env["CPU_RATIO_2"], "API_TOKEN" in env) == ("pve1", "0.25", False)
    assert not [name for name, content in held.items() if b"canary" in content and name.endswith(".json")]
    assert left_on_servers(lab) == []
    assert not [one for one in lab.writes[writes:] if one.node.startswith("pve")]


def test_backup_has_the_server_settings_and_the_files_that_they_reference(lab: Lab, homelab: Homelab) -> None:
    lab.reset("fresh")
    written = {
        "/etc/rancher/k3s/config.yaml.d/audit.yaml": "kube-apiserver-arg: [audit-policy-file=/etc/audit.yaml]",
        "/etc/audit.yaml": "kind: Policy",
        "/etc/rancher/k3s/registries.yaml": "configs: {nas: {tls: {ca_file: /etc/nas.pem}}}",
        "/etc/nas.pem": "a certificate",
    }
    skip = "/var/lib/rancher/k3s/server/manifests/traefik.yaml.skip"
    lab.shell("k3s-server", f"mkdir -p /etc/rancher/k3s/config.yaml.d {Path(skip).parent}; touch {skip}")
    for path, text in written.items():
        lab.shell("k3s-server", f"echo '{text}' > {path}")

    assert homelab("backup").exit_code == 0

    held = inside(files(homelab)[0])
    assert {path: held[f"servers/k3s-server/files{path}"].decode().strip() for path in written} == written
    assert held[f"servers/k3s-server/files{skip}"] == b""


def test_cluster_on_sqlite_is_saved_while_it_runs(lab: Lab, homelab: Homelab, tmp_path: Path) -> None:
    lab.reset("fresh", datastore="sqlite")

    told = json.loads(homelab("backup", "--json").out)

    assert (told["exit_code"], told["database"], told["servers"]) == (0, "sqlite", ["k3s-server"])
    (tmp_path / "state.db").write_bytes(inside(Path(told["file"]))["state.db"])
    database = sqlite3.connect(tmp_path / "state.db")
    assert database.execute("pragma integrity_check").fetchall() == [("ok",)]
    database.close()
    assert left_on_servers(lab) == []


def test_dry_run_describes_the_backup_and_writes_nothing(lab: Lab, homelab: Homelab) -> None:
    lab.reset("healthy")

    run = homelab("plan", "backup")

    assert run.exit_code == 0, run.text
    assert run.out.startswith(f"Would create the backup {usual(homelab)}/homelab-")
    assert "Not included  the data of volumes (none were found)" in run.out
    assert not usual(homelab).exists()
    assert not [words for one in lab.requests for words in one.programs if "etcd-snapshot" in words]


def test_cluster_that_cannot_be_backed_up_is_reported(lab: Lab, homelab: Homelab) -> None:
    lab.reset("fresh", datastore="mysql")

    external, none = homelab("backup"), homelab("backup", "--json", **NO_JOIN)

    assert (external.exit_code, none.exit_code, files(homelab)) == (1, 1, [])
    assert "k3s uses an external datastore" in external.err
    assert "canary" not in external.text
    assert json.loads(none.out)["problems"][0]["what"] == "there is no k3s cluster to back up"


def test_vm_on_a_node_that_is_off_is_described_as_in_the_last_backup(lab: Lab, homelab: Homelab) -> None:
    lab.reset("healthy")
    homelab("backup")
    lab.fault("node-down", node="pve1")
    lab.shell("pve2", "sleep 120")

    run = homelab("backup")

    assert run.exit_code == 0, run.text
    assert "Not included  the k3s configuration of k3s-vm-pve1 (k3s-vm-pve1 is not Ready)" in run.out
    before, now = map(manifest, files(homelab))
    assert all(member.pop("k3s_release") for member in before["members"])
    assert [member["name"] for member in now["members"] if not member.pop("k3s_release", None)] == ["k3s-vm-pve1"]
    assert (now["taken_on"], now["members"]) == ("k3s-vm-pve2", before["members"])


def test_backup_succeeds_and_records_the_gap_if_the_volumes_or_an_agent_cannot_be_read(
    lab: Lab, homelab: Homelab
) -> None:
    lab.reset("healthy")
    lab.fault("on", do="error", command="*kubectl get pv*", status=1, text="the server is overloaded")
    lab.fault("on", do="error", command="*pod-manifests*", node="k3s-vm-pve3", status=1, text="Input/output error")

    run = homelab("backup")

    assert run.exit_code == 0, run.text
    gaps = manifest(files(homelab)[0])["gaps"]
    assert [gap[:22] for gap in gaps] == ["the k3s configuration ", "the list of volumes, s"]
    assert all(f"Not included  {gap}" in run.out for gap in gaps)


def test_incomplete_snapshot_download_fails_the_backup(lab: Lab, homelab: Homelab) -> None:
    lab.reset("fresh")
    lab.fault("on", do="error", command=f"cat {SNAPSHOTS}/*", node="k3s-server", status=1, text="Input/output error")

    run = homelab("backup")

    assert run.exit_code == 1
    assert "the checksum of the downloaded file does not match" in run.err
    assert (files(homelab), left_on_servers(lab)) == ([], [])


def test_next_backup_removes_what_a_killed_one_has_left(lab: Lab, homelab: Homelab) -> None:
    lab.reset("fresh")
    homelab("backup")
    (first,) = files(homelab)
    first.with_name(f"{first.name}.part").write_text("half")
    with killed_at_command(f"cat {SNAPSHOTS}"):
        homelab("backup")
    assert left_on_servers(lab)

    assert homelab("backup").exit_code == 0

    assert [path.suffix for path in files(homelab)] == [".gz", ".gz"]
    assert left_on_servers(lab) == []


# --- scheduled backups -------------------------------------------------------------------------------------------


def test_scheduled_run_silently_takes_a_new_backup_after_20_hours(
    lab: Lab, homelab: Homelab, shared_clock: SteppingClock
) -> None:
    lab.reset("healthy")
    assert (homelab("--cron", BACKUP_DIR="off").exit_code, homelab().exit_code, files(homelab)) == (0, 0, [])
    seen = []

    for hours in (0, 19, 1):
        shared_clock.advance(hours * HOUR_S)
        run = homelab("--cron")
        seen.append((run.exit_code, run.text, len(files(homelab))))

    assert seen == [(0, "", 1), (0, "", 1), (0, "", 2)]


def test_scheduled_backups_warn_only_once_that_they_cannot_be_restored(
    lab: Lab, homelab: Homelab, shared_clock: SteppingClock
) -> None:
    lab.reset("healthy", datastore="sqlite")
    warned = []

    for hours in (0, 1, 24):
        shared_clock.advance(hours * HOUR_S)
        warned.append("cannot be restored with the current settings" in homelab("--cron").err)

    assert (warned, len(files(homelab))) == ([True, False, False], 2)


def test_old_backups_are_deleted_and_other_files_are_kept(lab: Lab, homelab: Homelab) -> None:
    lab.reset("fresh")
    homelab("backup")
    (first,) = files(homelab)
    ours = [first.with_name(f"{first.name[:17]}2020-{month:02}-01T00-00-00Z.tar.gz") for month in range(1, 13)]
    others = [usual(homelab) / name for name in ("homelab-00000000-2019-01-01T00-00-00Z.tar.gz", f"{ours[0].name}.gpg")]
    for path in (*ours, *others):
        path.write_text("old")

    run = homelab("backup")

    assert "Expired       2 backups, deleted" in run.out
    assert [path for path in (first, *ours, *others) if not path.exists()] == ours[:2]


def test_share_that_is_unavailable_is_reported_daily_and_the_run_does_its_work(
    lab: Lab, homelab: Homelab, shared_clock: SteppingClock, tmp_path: Path
) -> None:
    lab.reset("stopped")
    share = tmp_path / "nas" / "homelab"
    share.parent.mkdir()

    def cron(hours: int):
        shared_clock.advance(hours * HOUR_S)
        return homelab("--cron", BACKUP_DIR=str(share))

    first, second, next_day = cron(1), cron(1), cron(24)

    assert (first.exit_code, second.exit_code, second.text) == (3, 3, "")
    assert "(vmid=102) started" in first.out
    for run in (first, next_day):
        assert f"error: the scheduled backup failed: BACKUP_DIR {share} is not available" in unwrapped(run.err)
    assert not share.exists()
    share.mkdir()
    assert (cron(1).exit_code, len(list(share.iterdir()))) == (0, 1)


def test_unwritable_directory_fails_before_a_snapshot_is_taken(
    lab: Lab, homelab: Homelab, monkeypatch: pytest.MonkeyPatch
) -> None:
    lab.reset("healthy")
    opening = os.open

    def read_only(path, *arguments, **options):
        if str(path).startswith(f"{usual(homelab)}/"):
            raise OSError(errno.EROFS, "Read-only file system")
        return opening(path, *arguments, **options)

    with monkeypatch.context() as patch:
        patch.setattr(os, "open", read_only)
        by_hand, scheduled = homelab("backup"), homelab("--cron")

    assert (by_hand.exit_code, scheduled.exit_code, snapshots_taken(lab)) == (1, 3, 0)
    assert f"the backup directory {usual(homelab)}: Read-only file system" in unwrapped(scheduled.err)
    assert (homelab("--cron").exit_code, len(files(homelab))) == (0, 1)


def test_backup_that_fails_late_stays_a_failure_and_is_tried_again_after_four_hours(
    lab: Lab, homelab: Homelab, shared_clock: SteppingClock
) -> None:
    lab.reset("healthy")
    lab.fault("on", do="error", command=f"cat {SNAPSHOTS}/*", status=1, text="Input/output error")
    seen = []

    for hours in (0, 3, 1):
        shared_clock.advance(hours * HOUR_S)
        run = homelab("--cron")
        seen.append(
            (
                run.exit_code,
                "the checksum of the downloaded file does not match" in unwrapped(run.err),
                snapshots_taken(lab),
            )
        )
        lab.clear_faults()

    assert seen == [(3, True, 1), (3, False, 1), (0, False, 2)]


def test_external_datastore_does_not_fail_scheduled_runs(lab: Lab, homelab: Homelab) -> None:
    lab.reset("healthy", datastore="postgres")
    homelab()

    run = homelab("--cron")

    assert (run.exit_code, run.text, files(homelab)) == (0, "", [])


# --- status and destroy ------------------------------------------------------------------------------------------


def test_status_shows_the_backup_age(lab: Lab, homelab: Homelab, shared_clock: SteppingClock) -> None:
    lab.reset("healthy")
    assert "Cluster backup: none in ~/.local/share/homelab/backups " in unwrapped(homelab("status", "--details").out)
    homelab("backup")
    (path,) = files(homelab)
    shared_clock.advance(5 * HOUR_S)

    run = homelab("status", "--details")

    assert run.exit_code == 0, run.text
    assert f"Cluster backup: 5h ago, ~/.local/share/homelab/backups/{path.name}" in unwrapped(run.out)
    told = json.loads(homelab("status", "--json").out)["backup"]
    assert (told["exists"], told["file"]) == (True, str(path))
    away = json.loads(homelab("status", "--json", BACKUP_DIR=str(homelab.home / "nas")).out)["backup"]
    assert (away["file"], "is not available" in away["doubt"]) == (str(path), True), "found in the default directory"


def test_destroy_leaves_the_backups_and_says_where(lab: Lab, homelab: Homelab) -> None:
    lab.reset("self-founded", servers=1)
    assert homelab("backup").exit_code == 0
    (path,) = files(homelab)

    run = homelab("destroy", "--yes", "pve1")

    assert run.exit_code == 0, run.text
    assert f"KEEP: the backups in {usual(homelab)}\n" in run.out
    assert manifest(path)["taken_on"] == "k3s-vm-pve1"


def test_backup_during_another_snapshot_says_so_and_leaves_that_one_alone(lab: Lab, homelab: Homelab) -> None:
    lab.reset("self-founded", servers=1)

    def begin_snapshot_first() -> None:
        save = "systemd-run --unit=other --collect k3s etcd-snapshot save --name backup-by-homelab"
        before(
            lab, lambda arrival: "etcd-snapshot save" in arrival.command_line, lambda: lab.shell("k3s-vm-pve1", save)
        )

    lab.shell("k3s-vm-pve1", "k3s etcd-snapshot save --name backup-by-homelab")
    being_downloaded = set(left_on_servers(lab))
    begin_snapshot_first()
    manual = homelab("backup")

    assert manual.exit_code == 4, manual.text
    assert "another snapshot is in progress" in manual.err
    assert "disk" not in manual.err
    assert set() < being_downloaded <= set(left_on_servers(lab))

    lab.shell("k3s-vm-pve1", "sleep 2")
    begin_snapshot_first()
    assert (homelab("--cron").exit_code, files(homelab)) == (0, [])
    lab.shell("k3s-vm-pve1", "sleep 2")
    assert (homelab("--cron").exit_code, len(files(homelab))) == (0, 1)

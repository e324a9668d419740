"""Backups that are encrypted for BACKUP_RECIPIENTS, `backup --list`, and `restore latest`."""

from __future__ import annotations

import json
import tarfile
from pathlib import Path

import pyrage
import pytest

from pvelab.lab import Lab
from support.scenarios.harness import Homelab, Run
from support.scenarios.interruptions import killed_at_command
from support.scenarios.saved_home import SavedHome


def write_key(path: Path) -> str:
    """Write a new age identity and return its public key."""
    key = pyrage.x25519.Identity.generate()
    path.write_text(f"# public key: {key.to_public()}\n{key}\n")
    return str(key.to_public())


class TestOneVm:
    @pytest.fixture
    def lab(self, one_node: Lab) -> Lab:
        return one_node

    def test_encrypted_backup_is_restored_and_resumed_only_with_its_key(self, lab: Lab, homelab: Homelab) -> None:
        lab.reset("self-founded")
        write_key(homelab.home / "other.txt")
        home = SavedHome(lab, homelab, BACKUP_RECIPIENTS=write_key(homelab.home / "key.txt")).save()
        assert [path.read_bytes()[:21] for path in home.file.parent.iterdir()] == [b"age-encryption.org/v1"]
        assert home.file.name in home("backup", "--list").out
        assert home.file.name in home("status", "--json").out
        other_cluster = home.file.with_name(f"homelab-00000000-{home.file.name[17:]}")
        other_cluster.write_text("of another cluster")
        lab.fault("burnt-down")
        with killed_at_command("--cluster-reset"):
            home.restore("--identity", str(homelab.home / "key.txt"))
        written = len(lab.writes)

        without_key = home.restore()
        wrong_key = home.restore("--identity", "other.txt")
        blocked = home()

        assert (without_key.exit_code, "no private key was given" in without_key.err) == (2, True), without_key.text
        assert (wrong_key.exit_code, "not encrypted for this private key" in wrong_key.err) == (2, True), wrong_key.text
        assert f"restore {home.file} --identity KEY_FILE" in blocked.err
        assert lab.writes[written:] == []
        run = home("restore", "latest", "--yes", "--identity", "other.txt", "--identity", "key.txt")
        assert run.exit_code == 0, run.text
        home.assert_is_back()


def test_encrypted_backup_keeps_the_definition_of_a_vm_whose_host_is_down(lab: Lab, homelab: Homelab) -> None:
    lab.reset("healthy")
    recipient = write_key(homelab.home / "key.txt")
    first = homelab("backup", BACKUP_RECIPIENTS=recipient)
    assert "Keep a copy of the private key away from this machine" in first.out
    lab.fault("node-down", node="pve3")
    lab.shell("pve1", "sleep 5")

    path = Path(json.loads(homelab("backup", "--json", BACKUP_RECIPIENTS=recipient).out)["file"])

    key = pyrage.x25519.Identity.from_str((homelab.home / "key.txt").read_text().split()[-1])
    pyrage.decrypt_file(str(path), str(homelab.home / "plain.tar.gz"), [key])
    with tarfile.open(homelab.home / "plain.tar.gz") as tar:
        members = json.load(tar.extractfile("manifest.json"))["members"]
    assert [member["vm"]["vmid"] for member in members if member["name"] == "k3s-vm-pve3"] == [102]


def test_scheduled_run_warns_once_about_backups_that_others_can_read(lab: Lab, homelab: Homelab) -> None:
    lab.reset("healthy")
    assert "other users" not in homelab("--cron").text
    (backup,) = homelab.home.glob(".local/share/homelab/backups/*")
    backup.chmod(0o755)

    run = homelab("--cron")

    assert "other users can read them" in run.err
    assert "Set BACKUP_RECIPIENTS" in run.err
    assert "other users" not in homelab("--cron").text


def test_backups_are_listed_and_chosen_on_a_machine_without_settings(homelab: Homelab) -> None:
    share = homelab.home / "share"

    def run(*words: str) -> Run:
        return homelab.without_file({"BACKUP_DIR": str(share)}, *words)

    unavailable = run("backup", "--list")
    assert (unavailable.exit_code, "the directory does not exist" in unavailable.err) == (1, True), unavailable.text
    share.mkdir()
    assert "No backups were found" in run("backup", "--list").out
    assert "has no backups" in run("restore", "latest").err
    assert "no backup FILE was given" in run("restore").err
    assert "Remove ADDRESS" in run("restore", "--rollback", "latest", "192.0.2.1").err
    old = share / "homelab-0123abcd-2020-01-01T00-00-00Z-before-upgrade.tar.gz"
    new = share / "homelab-0123abcd-2020-01-02T00-00-00Z.tar.gz.age"
    old.symlink_to("deleted")
    new.write_text("age-encryption.org/v1\n")

    heading, _, *rows = run("backup", "--list").out.splitlines()
    listed = json.loads(run("backup", "--list", "--json").out)["backups"]

    assert (heading, [row.split()[-1] for row in rows]) == (f"Backups in {share}:", [old.name, new.name])
    assert [(entry["encrypted"], entry["before"], entry["size_bytes"]) for entry in listed] == [
        (False, "upgrade", None),
        (True, None, 22),
    ]
    assert f"cannot decrypt {new}" in run("restore", "latest").err
    assert "no terminal to ask" in run("restore", "latest", "--identity", str(new)).err
    (share / "homelab-ffffffff-2020-01-03T00-00-00Z.tar.gz").touch()
    ambiguous = homelab("restore", "latest", BACKUP_DIR=str(share))
    assert (ambiguous.exit_code, "backups of several clusters" in ambiguous.err) == (2, True), ambiguous.text

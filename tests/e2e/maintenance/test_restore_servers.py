"""`restore` with servers that still run, are outside Proxmox, or get a new address."""

import json
import re

import pytest

from support.scenarios.long_waits import with_sparse_polling
from support.scenarios.restoring import assert_refused
from support.scenarios.saved_home import FIRST, KEY, SavedHome
from support.scenarios.world import ALL_MEMBERS, address, k3s, ready_members, until_not_ready, voters

pytestmark = with_sparse_polling

SECOND = "k3s-vm-pve2"
THIRD = "k3s-vm-pve3"


@pytest.mark.parametrize("line", ["", "systemctl stop k3s"], ids=["answers", "silent"])
def test_nothing_is_restored_while_the_vm_of_one_server_runs(lab, homelab, line):
    lab.reset("self-founded")
    home = SavedHome(lab, homelab).save()
    lab.fault("burnt-down", nodes="pve1+pve3")
    lab.shell("k3s-vm-pve2", line or "true")
    written = len(lab.writes)

    run = home.restore()

    assert_refused(home, run, "while a k3s server is running: VM k3s-vm-pve2 (vmid=101) is running\n")
    assert f" poetry run python -m homelab.main --env {home.env_file}\n" in run.err
    assert lab.writes[written:] == []

    lab.shell("pve2", "qm set 101 --name spare")
    renamed = home.restore()
    assert_refused(home, renamed, "VM spare (vmid=101) is running")
    assert ("stop --all" in run.err, "qm shutdown 101" in renamed.err) == (True, True)

    lab.shell("pve2", "qm set 101 --name k3s-vm-pve2")
    for words in (("stop", "--all", "--yes"), ("restore", str(home.file), "--dry-run")):
        followed = home(*words)
        assert followed.exit_code == 0, followed.text


def test_server_outside_proxmox_must_be_down_and_explicitly_named(lab, homelab):
    lab.reset("healthy")
    home = SavedHome(lab, homelab).save()
    lab.fault("burnt-down")
    words = ("restore", str(home.file), "--yes")

    assert_refused(home, home.restore("--off", "k3s-server"), "k3s-server responds at")
    lab.fault("server-off", machine="k3s-server")
    assert_refused(home, home.typing("yes\n", *words), "Nothing was changed")

    run = home.typing("k3s-server\n", *words)

    assert ready_members(lab) == set(k3s(lab)["nodes"]) == home.members - {"k3s-server"}, run.text
    assert (run.exit_code, voters(lab)) == (0, sorted(ready_members(lab))), "the agent takes the lost server's place"
    assert f"{KEY}={','.join(address(lab, name) for name in voters(lab))}\n" in home.env_file.read_text()


def test_only_server_outside_proxmox_is_replaced_by_a_vm_with_the_settings_in_the_hint(lab, homelab):
    lab.reset("healthy", datastore="sqlite")
    home = SavedHome(lab, homelab)
    saved = home("backup", "--json")
    assert "cannot be restored with the current settings" in saved.err
    home.file = json.loads(saved.out)["file"]
    lab.fault("server-off", machine="k3s-server")
    hint = home.restore("--off", "k3s-server")
    assert_refused(home, hint, "add these lines to .env")

    run = home.restore("--off", "k3s-server", **dict(re.findall(r"^ +(\w+)=(.*)", hint.err, re.MULTILINE)))

    assert run.exit_code == 0, run.text
    assert ready_members(lab) == ALL_MEMBERS


def test_server_with_another_address_joins_and_env_names_it(lab, homelab):
    lab.reset("self-founded")
    home = SavedHome(lab, homelab)
    home.env_file.write_text(f"{home.env_file.read_text()}{KEY}={address(lab, SECOND)}\n")
    home.save()
    lab.fault("burnt-down")
    moved = lab.network.guest(77)

    run = home.restore(CLOUD_IP_CONFIG_2=f"ip={moved}/16,gw={lab.network.gateway}")

    assert run.exit_code == 0, run.text
    assert f"{KEY}={address(lab, FIRST)},{moved},{address(lab, THIRD)}\n" in home.env_file.read_text()
    assert home("status").exit_code == 0


@pytest.mark.parametrize("options", [(), ("--rollback",)], ids=["restore", "rollback"])
def test_backup_from_during_a_stop_leaves_no_cordon(lab, homelab, options):
    lab.reset("self-founded", servers=3)
    home = SavedHome(lab, homelab)
    assert home("stop", FIRST).exit_code == 0
    until_not_ready(lab, FIRST)
    lab.shell("pve1", "qm start 100")  # a restore keeps only the Node that the backup is taken on
    lab.wait_until(lambda: FIRST in ready_members(lab))
    assert home("backup").exit_code == 0
    assert home("start", FIRST).exit_code == 0
    if not options:
        lab.power_off(100, 101, 102)

    run = home("restore", "latest", "--yes", *options)

    assert run.exit_code == 0, run.text
    assert not re.findall("unschedulable|homelab/stopped", lab.shell(FIRST, "k3s kubectl get nodes -o json"))

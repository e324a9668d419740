"""A schedule on another machine is revoked, forgotten, moved or left behind, and never works against its owner."""

from support.scenarios.world import NAME, vm_on

HOST_KEYS = "/root/.ssh/authorized_keys"
VM_KEYS = "/home/ubuntu/.ssh/authorized_keys"


def list_vms(lab):
    return {vm["config"]["name"] for vm in lab.snapshot()["vms"].values()}


def test_revoked_schedule_gets_no_key_and_no_settings_until_it_is_installed_again(lab, quick_start):
    home = quick_start(on="me@nas")
    nas = home.machines["nas"]
    name = nas.root.name
    lab.shell(NAME, f"sed -E -i --follow-symlinks /{name}/d {VM_KEYS}")
    home.crash("pve3")
    home.tick()
    assert any("so the schedule has added it" in message.text for message in home.taken())
    lab.shell("pve1", f"pveum user token remove root@pam {name}")
    lab.shell("pve1", f"sed -E -i --follow-symlinks /{name}/d {HOST_KEYS}")
    home.set(CLOUD_PASSWORD="the-second-one")

    rebuilt = home.must("rebuild", "pve3", "--yes")

    assert ["schedule", "--off"] in home.hints(rebuilt.err)
    assert name not in lab.shell("pve1", f"cat {HOST_KEYS}") + lab.shell(NAME, f"cat {VM_KEYS}")
    assert name not in vm_on(lab, "pve3")[1]["config"]["sshkeys"]
    assert "the-second-one" not in (nas.root / "homelab.env").read_text()
    assert "was revoked. It gets root access" in home.must("schedule").err
    assert name in lab.shell(NAME, f"cat {VM_KEYS}")


def test_off_and_destroy_find_a_schedule_that_env_does_not_name(lab, quick_start):
    home = quick_start(on="", BACKUP_DIR="off")
    crontab = home.machines["pve1"].folder / "crontab"
    home.must("schedule", "--on", "pve1", "--every", "30", "--yes")
    home.set(SCHEDULE_ON=None)

    assert home.must("schedule", "--off").out == "homelab is no longer scheduled on pve1.\n"

    assert "homelab" not in crontab.read_text()
    assert "Nothing to remove" in home.must("schedule", "--off").out
    home.must("schedule", "--on", "pve1", "--yes")
    assert crontab.read_text().startswith("*/30 ")
    home.set(SCHEDULE_ON=None, SCHEDULE_PUBKEY=None)

    assert "On pve1: the schedule" in home.must("destroy", "--yes", "pve1").out

    assert (home.tick(), list_vms(lab)) == ([], set())


def test_schedule_reaches_the_servers_that_env_does_not_list(lab, quick_start):
    lab.reset("healthy", servers=3)
    home = quick_start(seed=None, on="", BACKUP_DIR="off")
    others = sorted(set(lab.snapshot()["k3s"][0]["nodes"]) - list_vms(lab) - {"k3s-server"})

    installed = home.must("schedule", "--on", "pve1", "--yes")

    assert f"root access: {', '.join(others)}." in installed.err
    assert "root access" not in home.must("schedule").err
    home.tick()
    lab.fault("server-off", machine="k3s-server")
    pve1 = home.machines["pve1"]
    backup = pve1.homelab(pve1.root, ["backup"])
    assert backup.exit_code == 0, backup.text
    home.must("schedule", "--off")
    assert ["homelab-schedule" in lab.shell(name, f"cat {VM_KEYS}") for name in others] == [False, False]


def test_hint_moves_the_schedule_off_a_dead_host_whose_own_is_removed_when_it_returns(quick_start):
    home = quick_start()
    home.kill_host("pve1")

    assert ["schedule", "--on", "pve2"] in home.hints(home.must("backup").err)
    home.must("schedule", "--on", "pve2", "--yes")
    home.revive_host("pve1")
    assert "Removed an earlier schedule from pve1." in home.must("schedule").err

    assert [home.machines[host].is_scheduled for host in ("pve1", "pve2")] == [False, True]


def test_schedule_that_missed_a_deletion_does_not_create_the_vm_again(lab, quick_start):
    home = quick_start(on="me@nas")
    home.kill_host("nas")
    home.set(NODE_ENABLED_3="0")

    assert "self-repair stays paused" in home.must("delete-vm", NAME, "--yes").err

    home.revive_host("nas")
    assert [run.exit_code for run in home.tick()] == [1]
    home.must()
    assert [run.exit_code for run in home.tick()] == [0]
    assert NAME not in list_vms(lab)


def test_env_that_does_not_name_the_schedule_gets_no_second_one(lab, quick_start):
    home = quick_start(on="pve2", BACKUP_DIR="off")
    own_crontab = home.folder / "crontab"
    home.set(SCHEDULE_ON=None, SCHEDULE_PUBKEY=None)

    home.must("schedule")

    assert (home.settings["SCHEDULE_ON"], own_crontab.exists()) == ("pve2", False)
    home.set(SCHEDULE_ON=None, SCHEDULE_PUBKEY=None)
    lab.shell("pve1", f"sed -E -i --follow-symlinks /homelab-schedule/d {HOST_KEYS}")

    refused = home.laptop("schedule")

    assert (refused.exit_code, own_crontab.exists()) == (2, False), "a token's comment alone earns no trust"
    home.must(*home.hints(refused.err)[-1])
    assert "--cron" in own_crontab.read_text()
    assert "--cron" not in (home.machines["pve2"].folder / "crontab").read_text()

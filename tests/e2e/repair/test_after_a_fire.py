"""`homelab restore ADDRESS HOST` on a new laptop and a new host."""

from pathlib import Path

import pyrage
import pytest

from support import offsite
from support.offsite import ADDRESS, SECRETS, VM, list_copies, name_volume, pass_nights, restore
from support.scenarios import world

TYPED_SECRETS = f"{SECRETS['OFFSITE_LOGIN']}\n{SECRETS['OFFSITE_PASSPHRASE']}\n"


@pytest.fixture
def build(quick_start):
    def build(vm=VM, nights=1, **settings):
        home = quick_start("bare", **settings)
        offsite.add_photo(home, vm)
        home.must("offsite", ADDRESS, **SECRETS)
        pass_nights(home, nights)
        return home

    return build


def test_three_burnt_hosts_come_back_on_one_with_the_passphrase_alone(lab, build, tmp_path):
    script = tmp_path / "setup.sh"
    script.write_text("#!/bin/sh\ntrue\n")
    lost_key = str(pyrage.x25519.Identity.generate().to_public())
    home = build("k3s-vm-pve2", nights=2, BACKUP_RECIPIENTS=lost_key, VM_SETUP_SCRIPT=script, VM_DISK_SIZE="40G")
    lab.fault("pod-on", node="k3s-vm-pve3", kind="local-path", pod="late")
    home.set(VOLUME_BACKUPS_3="off")
    home.must("schedule", "--yes")
    pass_nights(home)
    notify_url = home.settings["NOTIFY_URL"]
    offsite.burn(home, storage="fast")
    script.unlink()

    run = restore(home, typed=f"{TYPED_SECRETS}y\ny\ny\ny\n")

    assert run.exit_code == 0, run.text
    assert "k3s-vm-pve3 has no off-site copy, so the data of default/late-data does not come back" in run.text
    assert offsite.read_photo(home, "k3s-vm-pve2") == "first"
    assert world.ready_members(lab) == {"k3s-vm-pve1", "k3s-vm-pve2", "k3s-vm-pve3"}
    assert (home.settings["NOTIFY_URL"], home.settings["SCHEDULE_ON"]) == (notify_url, "pve")
    assert (home.env.parent / "vm_setup_script/setup.sh").read_text() == "#!/bin/sh\ntrue\n"
    assert not list(home.laptop_home.rglob("*.tar.gz"))
    assert "K3S_EXISTING_NODE_IP" not in home.laptop("--env", home.env, "status").text

    sent = list_copies(lab)
    pass_nights(home)
    assert list_copies(lab)[: len(sent)] == sent != list_copies(lab)
    assert offsite.list_leaks(home, run.text) == []


def test_vm_that_is_newer_than_the_last_readable_state_comes_back_with_its_name_and_data(lab, build):
    home = build(**offsite.ONE_VM)
    older = {copy["id"] for copy in list_copies(lab, "")}
    home.set(NODE_2="pve1", STORAGE_2=home.settings["STORAGE_1"], VM_NAME_2="photos", VM_DISK_SIZE_2="40G")
    home.must("--yes")
    lab.fault("pod-on", node="photos", kind="local-path", pod="late")
    offsite.write_photo(home, "late", "photos")
    lab.shell("pve1", "mkdir -p /var/lib/vz/snippets; echo '#cloud-config' > /var/lib/vz/snippets/own.yaml")
    lab.shell("pve1", "pvesm set local --content backup,import,iso,snippets")
    lab.shell("pve1", "qm set 101 --cicustom vendor=local:snippets/own.yaml")
    lab.shell("pve1", "echo installer > /var/lib/vz/template/iso/a.iso; qm set 101 --ide0 local:iso/a.iso,media=cdrom")
    lab.shell("pve1", "qm reboot 101; sleep 120")
    pass_nights(home, 2)
    home.clock.advance(2 * 86_400)
    states, settings = ({copy["id"] for copy in list_copies(lab, ending)} - older for ending in (".tar.gz", ".json"))

    offsite.change_repository(lab, broken=settings)
    assert "settings is damaged, so an older one is used" in restore(home, "--dry-run", **SECRETS).text

    offsite.change_repository(lab, broken=states)
    offsite.burn(home)
    run = restore(home, typed="y\ny\ny\n", **SECRETS)

    assert run.exit_code == 0, run.text
    assert "photos has a copy, but is not in that state" in run.text
    assert "gone for good" not in run.text
    assert "photos returns without its cloud-init snippets" in run.text
    assert offsite.read_photo(home, "photos") == "late"
    assert world.ready_members(lab) == {VM, "photos"}


def test_drill_changes_nothing_and_a_living_home_is_not_restored_over(lab, build):
    home = build(**offsite.ONE_VM)
    before = home.env.read_text(), lab.snapshot()["vms"].keys(), list_copies(lab, "")

    wrong = restore(home, "--dry-run", typed=f"{SECRETS['OFFSITE_LOGIN']}\nmistyped\n")
    drill = restore(home, "--dry-run", typed=TYPED_SECRETS)
    refused = restore(home, "--yes", **SECRETS)

    assert "passphrase is wrong" in wrong.text
    assert drill.exit_code == 0, drill.text
    assert name_volume(list_copies(lab)[0]) in drill.out
    assert "the cluster returns to the state that its copy has" in drill.out
    assert "has no archive mistyped" in restore(home, "--dry-run", "--backup", "mistyped", **SECRETS).text
    assert "only one VM" in restore(home, "--backup", "a", "--backup", "b").text
    assert "Give its address" in home.laptop("restore", ADDRESS).text
    assert "needs the address of an off-site copy" in home.laptop("restore", "latest", "--backup", "a").text
    assert "does not apply" in restore(home, "--new-address").text
    assert "needs root's login over SSH" in restore(home, "--dry-run", SSH_PORT="1", **SECRETS).text
    assert f"which is the address of {VM}, answers" in refused.text
    assert (home.env.read_text(), lab.snapshot()["vms"].keys(), list_copies(lab, "")) == before

    offsite.change_repository(lab, broken={list_copies(lab)[0]["id"]}, is_repaired=True)
    assert "has lost data" in restore(home, "--dry-run", **SECRETS).text
    offsite.change_repository(lab, broken={copy["id"] for copy in list_copies(lab, ".tar.gz")})
    assert "no whole copy" in restore(home, "--dry-run", **SECRETS).text

    offsite.burn(home)
    new_host = restore(home, "--dry-run", typed="y\n", **SECRETS)
    assert "apt install restic" in new_host.text
    assert "/usr/bin/restic" not in lab.files("pve")


def test_rehearsal_resumes_past_a_damaged_copy_and_leaves_the_repository_and_the_alerts_alone(lab, build):
    home = build(**offsite.ONE_VM, SCHEDULE_BACKUP_DIR="~/")
    offsite.write_photo(home, "second")
    pass_nights(home)
    old, new = list_copies(lab)
    claims = list_copies(lab, "claim")
    offsite.change_repository(lab, broken={new["id"]})
    offsite.burn(home)

    def cut_the_line(arrival):
        if "homelab-restore-" in str(arrival):
            offsite.set_reachable(lab, is_reachable=False)

    with lab.listening(cut_the_line):
        cut = restore(home, typed="y\nn\ny\ny\n", **SECRETS)
    assert "--backup" not in cut.text
    assert "recover" in [words[-1] for words in home.hints(cut.text)]

    offsite.set_reachable(lab, is_reachable=True)
    damaged = restore(home)
    assert ["recover", "--backup", name_volume(old)] in [words[-3:] for words in home.hints(damaged.text)]

    run = restore(home, "--backup", name_volume(old))

    assert run.exit_code == 0, run.text
    assert offsite.read_photo(home) == "first"
    assert not any(home.settings.get(key) for key in ("OFFSITE", "NOTIFY_URL", "SCHEDULE_BACKUP_DIR"))
    pass_nights(home)
    assert (list_copies(lab), list_copies(lab, "claim")) == ([old, new], claims)


def test_only_drive_comes_back_on_the_old_laptop(lab, build):
    home = build(**offsite.ONE_VM)
    home.set(PROXMOX_CA_BUNDLE=None)
    home.reinstall_host("pve1", nodes="pve1")
    key = Path(lab.env["SSH_PUBKEY_PATH"]).read_text().strip()
    lab.shell("pve1", f"mkdir -p -m 700 /root/.ssh; echo {key} > /root/.ssh/authorized_keys")
    assert home.hints(restore(home, "--yes").text)[0][-1] == "trust"
    home.laptop("trust", typed="y\n" * 4)

    run = restore(home, "--yes")

    assert run.exit_code == 0, run.text
    assert offsite.read_photo(home) == "first"

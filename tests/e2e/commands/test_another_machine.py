"""The runbook's commands, run verbatim, let a machine without `.env` or a key take over an existing setup."""

import re
import shlex
import shutil
import subprocess
import time
from pathlib import Path

from pvelab.workstation.account import make_account
from support.scenarios.new_computer import forget_everything
from support.scenarios.world import NAME, change, ready_members, uuids, vm_on

RUNBOOK = (Path(__file__).parents[3] / "RUNBOOK.md").read_text(encoding="utf-8")
BLOCK = re.compile(r"^### Move to a new computer.*?^```bash\n(.*?)^```", re.MULTILINE | re.DOTALL)
OF_THE_OLD_MACHINE = ("SSH_KEY_PATH", "SSH_PUBKEY_PATH", "SSH_KNOWN_HOSTS", "PROXMOX_CA_BUNDLE", "PVE_IPS")
HOSTS = ("pve1", "pve2", "pve3")


def test_new_machine_finds_the_cluster_gets_into_its_vms_and_repairs_one(lab, homelab):
    lab.reset("self-founded")
    assert homelab(K3S_SYSTEM_REPLICAS="2").exit_code == 0
    forget_everything(homelab)
    notes = vm_on(lab, "pve3")[1]["config"]["description"]
    change(lab, 102, description=f"{notes}\n\nhomelab: setup script 0a1b")
    members, systems = ready_members(lab), uuids(lab)
    environment = {key: text for key, text in lab.env_before_init.items() if key not in OF_THE_OLD_MACHINE}
    environment |= make_account(homelab.home) | {"HOMELAB_ENV": str(homelab.home / "new.env")}
    keys = Path(environment["HOME"], ".ssh")
    (keys / "config").write_text(f"Port {lab.env['SSH_PORT']}\nBatchMode yes\n")

    def in_shell(line):
        process = subprocess.Popen(["bash", "-c", line], env=environment, stdin=subprocess.DEVNULL)
        lab.wait_until(lambda: process.poll() is not None or time.sleep(0.05), timeout_s=600)
        assert process.returncode == 0, line

    def at_terminal(*words, typed=""):
        run = homelab.without_file(environment, *words, typed=typed)
        assert run.exit_code == 0, run.text
        return run

    said = {}
    for line in re.findall(r"^\w.*", BLOCK.search(RUNBOOK)[1], re.MULTILINE):
        program, *words = shlex.split(line.replace("192.168.4.11", lab.network.node(1)), comments=True)
        if program == "ssh-copy-id":  # it asks for a password, and the lab has none
            (keys / "known_hosts").write_text(Path(lab.env["SSH_KNOWN_HOSTS"]).read_text())
            for node in HOSTS:
                key = (keys / "id_ed25519.pub").read_text().strip()
                lab.shell(node, f"mkdir -p -m 700 /root/.ssh; echo {key} > /root/.ssh/authorized_keys")
        elif program == "homelab":
            said[words[0]] = at_terminal(*words, typed="\n\n" if words[0] == "init" else "").text
        else:
            in_shell(line)

    at_terminal("schedule")  # the runbook's last step in a home whose schedule was on the old machine

    assert "presented a host key" not in "".join(said.values()), "those of the VMs are in their notes"
    assert "qm guest exec 100 --pass-stdin 1" in said["init"]
    assert "ssh-copy-id" not in said["init"], "the VMs have no password that it could ask for"
    for host in HOSTS:
        assert f"k3s-vm-{host} refused the SSH key of this machine, so homelab has added it" in said["backup"]
    for text in (said["init"], at_terminal("status").text):
        assert f".env lacks the setup script that ran on {NAME}" in text
    assert "\nK3S_SYSTEM_REPLICAS=2\n" in (homelab.home / "new.env").read_text()
    assert "Wrote ~/.kube/config." in said["kubeconfig"]
    assert " --cron --every 2 # homelab schedule" in (homelab.home / "crontab").read_text()
    well = homelab.without_file(environment, "--cron")
    assert (well.exit_code, well.text, uuids(lab)) == (0, "", systems)
    renewed = at_terminal("--replace", NAME)
    assert (f"VM {NAME} (vmid=102) rebuilt" in renewed.text, ready_members(lab)) == (True, members), renewed.text


def test_new_computer_takes_the_settings_of_the_schedule_or_else_finds_a_moved_vm(lab, quick_start, tmp_path):
    script = tmp_path / "setup.sh"
    script.write_text("#!/bin/sh\ntrue\n")
    home = quick_start(KEEP_OLD_DISK_DAYS=9, VM_SETUP_SCRIPT=script, CLOUD_PASSWORD="very-secret")
    lab.shell("pve3", "pvesm set local --content backup,images,import,iso")
    home.must("move", NAME, "pve2", "--yes")
    old = home.settings
    script.unlink()

    def init(typed):
        home.env.unlink()
        environment = lab.env_before_init | {"API_TOKEN": old["API_TOKEN"]}
        return home.must("--env", home.env, "init", lab.network.node(1), typed=typed, **environment)

    fetched = init("\n")

    kept = ("NODE_3", "VM_NAME_3", "KEEP_OLD_DISK_DAYS", "NOTIFY_URL", "CLOUD_PASSWORD", "SCHEDULE_ON")
    assert [home.settings[key] for key in kept] == [old[key] for key in kept]
    assert Path(home.settings["VM_SETUP_SCRIPT"]).read_text() == "#!/bin/sh\ntrue\n"
    assert not any(secret in fetched.text for secret in ("very-secret", old["NOTIFY_URL"]))
    assert (home.hints(fetched.out), "warning" in fetched.text) == ([["backup"]], False), fetched.text
    assert ".local/share" not in home.env.read_text()
    home.set(KEEP_OLD_DISK_DAYS=8, API_TOKEN=old["API_TOKEN"])
    assert "Sent your settings" in home.must("backup").text, "they are not another computer's any more"

    shutil.rmtree(home.env.parent / "vm_setup_script")
    init("n\n\n")

    blocks = {home.settings[f"VM_NAME_{number}"]: home.settings[f"NODE_{number}"] for number in (1, 2, 3)}
    assert blocks == {"k3s-vm-pve1": "pve1", "k3s-vm-pve2": "pve2", NAME: "pve2"}
    assert not {"NODE_4", "KEEP_OLD_DISK_DAYS"} & home.settings.keys()
    assert not (home.env.parent / "vm_setup_script").exists()

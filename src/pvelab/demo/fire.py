"""The scenario `fire`: a home sends its backups off-site, burns, and comes back on a new host and a new laptop."""

from __future__ import annotations

import shlex
import shutil

from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from pvelab.demo.schedule_host import ScheduleHost, hosting_schedule
from pvelab.demo.stage import Stage
from pvelab.demo.volume import CONTENT, NAME, write_file

OLD_HOST, NEW_HOST = "pve1", "pve"
VM = "k3s-vm-pve1"
ADDRESS = "s3:https://s3.example.org/home"
SECRETS = {"OFFSITE_LOGIN": "key-id:key-secret", "OFFSITE_PASSPHRASE": "k7qm-2xhd-9tfw-c4nr-8bep"}
PORT_KEYS = ("PROXMOX_PORT", "SSH_PORT", "VM_SSH_PORT")
INTERVAL_S = 120
UPLOAD_S = 3600


def play(stage: Stage) -> None:
    """Tell the story. The stage needs a clock, and one host with one VM. Raises CheckFailed."""
    _keep_keys_on_laptop(stage)
    stage.narrate(f"This home has one host and one VM. The app {NAME} keeps a file in its volume.")
    path = write_file(stage, VM, is_served=True)

    with hosting_schedule(stage, OLD_HOST) as host:
        _turn_on_offsite(stage)
        _pass_night(stage, host)

    _burn(stage)
    _set_up_ssh(stage)
    with hosting_schedule(stage, NEW_HOST) as host:
        _restore(stage, path)
        stage.check(host.has_schedule, f"{NEW_HOST} has a schedule")


def _keep_keys_on_laptop(stage: Stage) -> None:
    """Use only the keys in the laptop's ~/.ssh, so that they burn with it."""
    shutil.copy(stage.env["SSH_KNOWN_HOSTS"], stage.home / ".ssh" / "known_hosts")
    stage.leave_out("SSH_KEY_PATH", "SSH_PUBKEY_PATH", "SSH_KNOWN_HOSTS", "KUBECONFIG")


def _turn_on_offsite(stage: Stage) -> None:
    stage.narrate(
        "A schedule on the host takes the backups. An emulated host cannot run homelab, so the demo runs that schedule "
        "on this machine, in a temporary directory. Nothing comes from PyPI here, and your crontab is not changed."
    )
    stage.homelab("schedule", "--on", OLD_HOST, "--yes")

    stage.narrate(
        "Turn on the off-site copy. restic and the S3 server are emulated too. At home, the command asks for the "
        "login, and gives you a passphrase to keep. Here, both come from environment variables."
    )
    stage.variables = dict(SECRETS)
    stage.homelab("offsite", ADDRESS, "--yes", says=[f"homelab restore {ADDRESS} HOST"])
    stage.variables = {}


def _pass_night(stage: Stage, host: ScheduleHost) -> None:
    assert stage.clock is not None
    stage.narrate(
        "It is two o'clock at night. The demo plays two of the scheduled runs, which print nothing if all is well. "
        "The first starts the VM's backup, and the second its upload."
    )
    stage.begin_night()
    host.run_schedule()
    stage.wait_until(lambda: "-homelab-" in stage.lab.shell(OLD_HOST, "pvesm list local"), f"{VM} has a backup")
    stage.clock.advance(INTERVAL_S)
    host.run_schedule()

    stage.narrate("The demo skips an hour, in which the upload finishes.")
    stage.clock.advance(UPLOAD_S)
    stage.homelab("offsite", says=[f"{VM} homelab-offsite:backup/"])


def _burn(stage: Stage) -> None:
    stage.narrate("A fire destroys the host, its backups and the laptop. You have only that command and the secrets.")
    ports = {key: stage.env[key] for key in PORT_KEYS}
    stage.lab.fault("reinstalled", nodes=NEW_HOST, untouched=1)
    stage.replace_laptop()
    stage.variables = ports
    stage.check(not stage.vms(), "the VM is gone")


def _set_up_ssh(stage: Stage) -> None:
    """Have the effect of `ssh-copy-id`: the new host and the new laptop know each other's key."""
    stage.narrate(f"You install Proxmox on a new host, {NEW_HOST}, and set up SSH to it from your new laptop.")
    public_key = shlex.quote(_make_ssh_key(stage))
    stage.lab.shell(NEW_HOST, f"mkdir -p -m 700 /root/.ssh; echo {public_key} > /root/.ssh/authorized_keys")

    _, _, host_key = stage.lab.shell(NEW_HOST, f"cat /etc/pve/nodes/{NEW_HOST}/ssh_known_hosts").partition(" ")
    name = f"[{stage.lab.network.node(1)}]:{stage.variables['SSH_PORT']}"
    (stage.home / ".ssh" / "known_hosts").write_text(f"{name} {host_key.strip()}\n")


def _make_ssh_key(stage: Stage) -> str:
    """Give the laptop a new key, and return the public half. This machine may lack ssh-keygen."""
    key = Ed25519PrivateKey.generate()
    path = stage.home / ".ssh" / "id_ed25519"
    path.touch(mode=0o600)
    path.write_bytes(
        key.private_bytes(serialization.Encoding.PEM, serialization.PrivateFormat.OpenSSH, serialization.NoEncryption())
    )
    public = key.public_key().public_bytes(serialization.Encoding.OpenSSH, serialization.PublicFormat.OpenSSH).decode()
    path.with_suffix(".pub").write_text(f"{public}\n")
    return public


def _restore(stage: Stage, path: str) -> None:
    stage.narrate("One command brings the home back. It gets the secrets as before, and --yes skips its questions.")
    stage.variables |= SECRETS
    stage.via = None  # --via api would fail, because the new laptop does not know the new certificate
    stage.homelab("restore", ADDRESS, stage.lab.network.node(1), "--yes", says=[f"Recovered {VM}"])
    stage.check(stage.lab.shell(VM, f"cat {path}").strip() == CONTENT, "the file is back")
    stage.check(stage.members() == {VM: True}, f"{VM} is a Ready k3s node")

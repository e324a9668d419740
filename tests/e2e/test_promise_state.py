"""A VM that version 394877c was making when it was killed is finished by this version, and there is no second one.

`state_of_making` is the journal that it left when it was killed, over SSH, just as `qm start` had been carried out. If
it is killed earlier, it leaves the beginning of that.
"""

import json
from pathlib import Path

import pytest

from support.scenarios.harness import over_api_and_ssh
from support.scenarios.interruptions import open_writes
from support.scenarios.stored_by_an_earlier_version import identity_of_proxmox
from support.scenarios.trust import certificate
from support.scenarios.world import NAME, ONLY_PVE3, ready_members, uuid_of, vm_on

JOURNAL = Path(__file__).parents[1] / "data" / "state_of_making" / "journal.jsonl"
OWNER = "vm-9a3c8431"
IMAGE = "noble-server-cloudimg-amd64-fd572cc57749.img"
SNIPPET = "/var/lib/vz/snippets/homelab-vendor-113e0290b116.yaml"
CREATE = f"""\
qm create 100 --name k3s-vm-pve3 --cores 1 --memory 4096 --cpu host --ostype l26 --scsihw virtio-scsi-single \
--scsi0 vmdata:0,discard=on,iothread=1,import-from=/var/lib/vz/template/iso/{IMAGE} --ide2 vmdata:cloudinit \
--boot order=scsi0 --serial0 socket --agent 1 --onboot 1 --tags 'homelab;homelab-unfinished' --description \
'Made by homelab. Its settings come from .env; changes by hand are kept until the VM is replaced.

homelab: image fd572cc57749 of 2025-08-30T08:56:20Z

homelab: being made by {OWNER} until 2025-10-09T09:26:25Z' --ciuser ubuntu --sshkeys /run/homelab-sshkeys \
--ipconfig0 ip=dhcp --ciupgrade 0 --net0 virtio,bridge=vmbr0"""
START = f"""\
rm /run/homelab-sshkeys
qm resize 100 scsi0 20G
mkdir -p /var/lib/vz/snippets
echo '#cloud-config
package_update: true
packages:
- qemu-guest-agent
- curl
runcmd:
- - systemctl
  - enable
  - --now
  - qemu-guest-agent' > {SNIPPET}
qm set 100 --cicustom vendor=local:snippets/{Path(SNIPPET).name}
qm start 100"""
"""What it had typed on pve3, after CREATE."""


def put_back(lab, homelab, now, last_write):
    """The state folder of a run that was killed during this write, with the lab's addresses and time."""
    entries = [json.loads(line) for line in JOURNAL.read_text().splitlines() if line]
    killed_at = next(at for at, entry in enumerate(entries) if entry.get("what") == last_write)
    later_by = now - entries[killed_at]["at"]
    shifted = [entry | {"at": entry["at"] + later_by} for entry in entries[: killed_at + 1]]
    addresses = lab.env["PVE_IPS"].split(", ")
    cluster = {"nodes": ["pve1", "pve2", "pve3"], "addresses": addresses, "identity": identity_of_proxmox(lab)}
    folder = homelab.home / "state" / "homelab" / "0034398ef7277971"
    folder.mkdir(parents=True)
    (folder / "owner").write_text(f"{OWNER}\n")
    (folder / "cluster.json").write_text(json.dumps(cluster))
    (folder / "journal.jsonl").write_text("".join(f"\n{json.dumps(entry)}" for entry in shifted))


@over_api_and_ssh
@pytest.mark.parametrize(
    ("last_write", "typed", "is_kept"),
    [("POST /nodes/pve3/qemu", [CREATE], False), ("POST /nodes/pve3/qemu/100/status/start", [CREATE, START], True)],
    ids=["made", "started"],
)
def test_vm_that_an_earlier_version_was_making_is_finished(lab, homelab, shared_clock, via, last_write, typed, is_kept):
    download = f"pvesh create /nodes/pve3/storage/local/download-url --content iso --filename {IMAGE}"
    lab.shell("pve3", "pvesm set local --content iso,vztmpl,backup,import,snippets")
    lab.shell("pve3", f"{download} --url {lab.env['ISO_URL']}")
    lab.shell("pve3", f"echo '{Path(lab.env['SSH_PUBKEY_PATH']).read_text().strip()}' > /run/homelab-sshkeys")
    put_back(lab, homelab, shared_clock.now(), last_write)
    for command in typed:
        lab.shell("pve3", command)
    _, begun = vm_on(lab, "pve3")

    run = homelab("--via", via, **ONLY_PVE3)

    assert run.exit_code == 0, run.text
    vmid, vm = vm_on(lab, "pve3")
    assert (vmid, vm["config"]["tags"]) == (100, "homelab;homelab-agent")
    assert "cicustom" not in vm["config"]
    assert (uuid_of(vm) == uuid_of(begun)) is is_kept
    assert ready_members(lab) == {"k3s-server", NAME}
    assert not {"/run/homelab-sshkeys", SNIPPET} & lab.files("pve3").keys()
    assert open_writes(homelab) == 0


def test_machines_that_a_person_trusted_in_an_earlier_version_stay_trusted(lab, homelab):
    lab.reset("healthy")
    shown = {f"[{lab.network.node(n)}]:{lab.env['PROXMOX_PORT']}": certificate(lab, n) for n in (1, 2, 3)}
    folder = homelab.home / "state" / "homelab" / "trust"
    folder.mkdir(parents=True)
    (folder / "certificates.json").write_text(json.dumps(shown, indent=1, sort_keys=True))
    (folder / "known_hosts").write_text(Path(lab.env["SSH_KNOWN_HOSTS"]).read_text())

    run = homelab("--via", "api", PROXMOX_CA_BUNDLE=None, SSH_KNOWN_HOSTS=None, KUBECONFIG=None)

    assert run.exit_code == 0, run.text
    assert run.out.count("already in cluster, skipping") == 3

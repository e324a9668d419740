"""The state directory of an earlier version is read, and its unfinished work is completed.

Commit 394877c wrote `state_format_1`. It was killed twice while replacing a VM: on pve2 after the drain, and on pve3
just after the old VM was deleted.
"""

import hashlib
import json
import shutil
import ssl
from pathlib import Path

import pytest

from support.scenarios.interruptions import open_writes
from support.scenarios.stored_by_an_earlier_version import identity_of_proxmox
from support.scenarios.two_clusters import OUTSIDE, hash_of
from support.scenarios.world import ALL_MEMBERS, k3s, ready_members, uuid_of, vm_on

SAMPLE = Path(__file__).parents[2] / "data" / "state_format_1"
AGENTS = "sqlite"
"""With one server that has no etcd all VMs are agents, as they were in the sample."""


def fingerprint_of_k3s(lab):
    pem = lab.shell(OUTSIDE, "cat /var/lib/rancher/k3s/server/tls/server-ca.crt")
    return hashlib.sha256(ssl.PEM_cert_to_DER_cert(pem)).hexdigest()


def put_back(lab, homelab):
    """Install the sample, with this emulator's addresses, certificates and VM in place of the original ones."""
    (folder,) = SAMPLE.iterdir()
    known, joined = (json.loads((folder / name).read_text()) for name in ("cluster.json", "k3s.json"))
    carried = [json.loads(line).get("carried") for line in (folder / "journal.jsonl").read_text().splitlines() if line]
    of_pve2 = next(one for one in carried if one and one["vmid"] == 101)
    changes = {
        known["addresses"][0].removesuffix("1.1"): lab.network.node(1).removesuffix("1.1"),
        known["identity"]: identity_of_proxmox(lab),
        joined["authorities"][0]: fingerprint_of_k3s(lab),
        of_pve2["uuid"]: uuid_of(lab.snapshot()["vms"][101]),
    }
    place = homelab.home / "state" / "homelab" / folder.name
    shutil.copytree(folder, place)
    for file in place.iterdir():
        text = file.read_text()
        for old, new in changes.items():
            text = text.replace(old, new)
        file.write_text(text)
    return place


@pytest.mark.core
def test_rebuild_and_cordon_left_by_an_earlier_version_are_resolved(lab, homelab, via):
    lab.reset("healthy", datastore=AGENTS, disks=1)
    lab.shell("pve3", "qm stop 102 && sleep 5 && qm destroy 102")
    lab.shell(OUTSIDE, "kubectl delete node k3s-vm-pve3; kubectl cordon k3s-vm-pve2")
    place = put_back(lab, homelab)

    run = homelab("--via", via)

    assert run.exit_code == 0, run.text
    assert "k3s-vm-pve2 was uncordoned; an earlier run had drained it" in run.out
    assert not k3s(lab)["nodes"]["k3s-vm-pve2"]["unschedulable"]
    vmid, vm = vm_on(lab, "pve3")
    assert (vmid, vm["config"]["startup"]) == (102, "order=3")
    assert vm["config"]["net0"].startswith("virtio=BC:24:11:4B:9E:32")
    assert vm["config"]["tags"] == "homelab;homelab-agent;mine"
    assert ready_members(lab) == ALL_MEMBERS
    assert [one.name for one in place.parent.iterdir() if one.name not in ("trust", "logs")] == [place.name]
    assert open_writes(homelab) == 0
    assert json.loads((place / "k3s.json").read_text())["authorities"][0].startswith(hash_of(lab, OUTSIDE))

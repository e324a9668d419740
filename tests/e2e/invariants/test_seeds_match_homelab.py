"""The emulator's seeds match what homelab creates, so scenarios that start from them test the current design."""

import re

import pytest

from support.scenarios.interruptions import killed
from support.scenarios.world import NAME, NO_JOIN, ONLY_PVE3, ready_members, until_not_ready

OWN = (
    (r"\b[0-9a-f]{8}-[0-9a-f]{4}-[0-9a-f]{4}-[0-9a-f]{4}-[0-9a-f]{12}\b", "UUID"),
    (r"\bBC(:[0-9A-F]{2}){5}\b", "MAC"),
    (r"\b\d{4}-\d\d-\d\dT\d\d:\d\d:\d\dZ", "TIME"),
    (r"ctime=\d+|\b17\d{8}\b(\.\d+)?", "TIME"),
    (r"ssh-ed25519 \S+", "KEY"),
    (r"(?s)-----BEGIN .*-----END", "KEY"),
    (r"K10[0-9a-f]+::\S+", "TOKEN"),
    (r"k3s cluster [0-9a-f]+", "CLUSTER"),
    (r"being made by \S+", "OWNER"),
    (r"\b[0-9a-f]{32}\b", "ID"),
    (r"127(\.\d+){3}", "ADDRESS"),
    (r"disk-0\.(qcow2|raw)", "SYSTEM"),
)
"""Values that vary between setups. Proxmox creates a raw disk from an image path, as the seeds use."""
LEFT_OUT = (
    "/dev/",
    "/run/flannel/",
    "/run/k3s/",
    "/var/lib/cloud/",
    "/var/log/",
    "/var/lib/homelab/data/etc/",
    "/var/lib/homelab/data/var/",
)
"""The last two are seen a second time, where k3s looks for them."""
OF_K3S = "/var/lib/rancher/|/var/lib/kubelet/|/etc/rancher/k3s/k3s.yaml|/usr/local/bin/|.*/data/(k3s|system.tar)$"
"""Files in which nothing is homelab's."""
OF_SCAN = ".*/(provisioned|scan.json)$"
"""Files that differ in homelab's own packages, which the presets install before the marker and homelab after it."""
MERGE_RECORDS = r"/run/homelab-merge.lock|/var/lib/homelab/(data/merges/|.*/(merges|script-output)\.json$)"
"""The seeds lack these, like every VM that homelab 1.8.1 built. A VM gets them with its next OS."""
NO_FREEZE = ",freeze-fs-on-backup=0"
"""The seeds lack this option of `agent`, like every VM that homelab 1.26 created. Its first nightly backup adds it."""


def common(text):
    for pattern, word in OWN:
        text = re.sub(pattern, word, text)
    return text


def home(lab):
    """Return each VM's Proxmox configuration, its files with their modes, and its mounts."""
    found = {}
    for vm in lab.snapshot()["vms"].values():
        name = vm["config"]["name"]
        found |= {f"{name}: {key}": common(text).removesuffix(NO_FREEZE) for key, text in vm["config"].items()}
        if vm["status"] == "running":
            found |= files(lab, name)
    return found


def files(lab, name):
    paths = [path for path in lab.files(name) if not (path.startswith(LEFT_OUT) or re.match(MERGE_RECORDS, path))]
    modes = lab.shell(name, f"stat -c %a {' '.join(paths)}").split()
    return {
        f"{name}: {mode} {path}": ""
        if re.match(f"{OF_K3S}|{OF_SCAN}", path)
        else common(lab.shell(name, f"cat {path}"))
        for mode, path in zip(modes, paths, strict=True)
    }


def run_once(_lab, homelab):
    assert homelab().exit_code == 0


def create_cluster(lab, homelab):
    assert homelab("create-cluster", **NO_JOIN).exit_code == 0
    # The seed's first server has no other server's address, as in every cluster that homelab 1.10 created.
    for key in ("server", "token"):
        lab.shell("k3s-vm-pve1", f"sed -i '/^{key}:/d' /etc/rancher/k3s/config.yaml")


def make_one(_lab, homelab):
    assert homelab(**ONLY_PVE3, **NO_JOIN).exit_code == 0


def end_while_making_the_last(_lab, homelab):
    assert homelab(NODE_ENABLED_3="0").exit_code == 0
    with killed("PUT", "/nodes/pve3/qemu/102/resize"):
        homelab()


@pytest.mark.parametrize(
    ("begin", "make", "seed"),
    [
        ("fresh", run_once, "healthy"),
        ("bare", create_cluster, "self-founded"),
        ("fresh", make_one, "unjoined"),
        ("fresh", end_while_making_the_last, "half-built"),
    ],
    ids=["healthy", "self-founded", "unjoined", "half-built"],
)
def test_seed_matches_what_homelab_creates(lab, homelab, begin, make, seed):
    lab.reset(begin)
    make(lab, homelab)
    made = home(lab)

    lab.reset(seed)

    ready = home(lab)
    assert {what: (made.get(what), ready.get(what)) for what in made | ready if made.get(what) != ready.get(what)} == {}


@pytest.mark.parametrize("seed", ["healthy", "self-founded"])
def test_run_on_a_healthy_seed_has_nothing_to_do(lab, homelab, via, seed):
    lab.reset(seed)

    run = homelab("--via", via)

    assert run.exit_code == 0, run.text
    assert "0 changed, 0 failed" in run.out
    assert lab.writes == []


def test_k3s_finds_the_data_disk_after_a_proxmox_upgrade_renames_it(lab):
    def names():
        return lab.shell(NAME, "ls /dev/disk/by-id").split()

    on_8, on_9 = "scsi-0QEMU_QEMU_HARDDISK_homelab-data", "scsi-0QEMU_QEMU_HARDDISK_drive-scsi20"
    lab.reset("healthy")

    for release, old, new in (("8.4", on_9, on_8), ("9.2", on_8, on_9)):
        lab.fault("hosts-upgraded", to=release)
        assert (old in names(), new in names()) == (True, False)
        lab.shell("pve3", "qm shutdown 102")
        until_not_ready(lab, NAME)
        lab.shell("pve3", "qm start 102")
        lab.wait_until(lambda: NAME in ready_members(lab))
        assert (old in names(), new in names()) == (False, True)

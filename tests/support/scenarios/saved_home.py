"""A setup with a cluster backup, and the checks that must pass after a restore."""

from __future__ import annotations

import json
import re
import shlex
from pathlib import Path

from support.scenarios.world import address, k3s, ready_members, voters

KEY = "K3S_EXISTING_NODE_IP"
STORAGE = "/var/lib/rancher/k3s/storage"
FIRST = "k3s-vm-pve1"


class SavedHome:
    """A setup with a backup, whose `.env` persists between commands."""

    def __init__(self, lab, homelab, **settings):
        self.lab, self.homelab = lab, homelab
        self.env_file = lab.write_env(homelab.home / ".env", KUBECONFIG=None, **settings)
        self.file, self.vms, self.members, self.voters = Path(), {}, set(), []

    def __call__(self, *words, **environment):
        return self.homelab.with_file(self.env_file, environment, *words)

    def typing(self, typed, *words):
        """Run a command on a terminal, with these answers."""
        return self.homelab.without_file({}, "--env", str(self.env_file), *words, typed=typed)

    def restore(self, *words, **environment):
        return self("restore", str(self.file), "--yes", *words, **environment)

    def save(self):
        """Take a backup between creating the objects `early` and `late`."""
        self._create("early")
        saved = self("backup", "--json")
        assert saved.exit_code == 0, saved.text
        self.file = Path(json.loads(saved.out)["file"])
        self._create("late")
        self.vms, self.members, self.voters = self.identities(), ready_members(self.lab), voters(self.lab)
        return self

    def _create(self, name):
        self.create("ConfigMap", name)

    def create(self, kind, name, owner=None, **fields):
        place = {} if kind == "PersistentVolume" else {"namespace": "default"}
        if owner:
            place["ownerReferences"] = [{"apiVersion": "apps/v1", "kind": owner, "name": name, "controller": True}]
        text = json.dumps({"apiVersion": "v1", "kind": kind, "metadata": {"name": name, **place}, **fields})
        self.lab.shell(FIRST, f"echo '{text}' > /tmp/new.json; k3s kubectl create -f /tmp/new.json")

    def add_pod(self, name, vm, *volumes, owner=None, **spec):
        """Add a running pod. A volume is a directory path in the VM, or a manifest."""
        sources = [
            {"hostPath": {"path": one, "type": "DirectoryOrCreate"}} if isinstance(one, str) else one for one in volumes
        ]
        spec |= {"nodeName": vm, "containers": [{"name": name, "image": "busybox"}]}
        spec["volumes"] = [{"name": f"v{number}", **one} for number, one in enumerate(sources)]
        self.create("Pod", name, owner, spec=spec, status={"phase": "Running"})

    def identities(self):
        """VMID, network card and address of each VM, by its name."""
        vms = {vm["config"]["name"]: (vmid, vm) for vmid, vm in self.lab.snapshot()["vms"].items()}
        return {name: (vmid, vm["config"]["net0"], address(self.lab, name)) for name, (vmid, vm) in vms.items()}

    def add_volume(self, vm, pod, **options):
        """A pod with a volume that holds a file."""
        self.lab.fault("pod-on", node=vm, kind="local-path", pod=pod, **options)
        self.lab.shell(vm, f"mkdir -p {volume_of(pod)}; echo precious > {volume_of(pod)}/file")

    def save_vms(self, *nodes):
        return save_vms(self.lab, *nodes)

    def let_pods_try_again(self):
        """A kubelet looks for a missing volume every two minutes."""
        self.lab.shell("pve1", "sleep 125; sleep 5")

    def phase(self, pod):
        return json.loads(self.lab.shell(FIRST, f"k3s kubectl get pod {pod} -o json"))["status"]["phase"]

    def assert_is_back(self):
        lab = self.lab
        assert lab.shell(FIRST, "k3s kubectl get configmaps -n default -o name").split() == ["configmap/early"]
        assert ready_members(lab) == set(k3s(lab)["nodes"]) == self.members
        assert voters(lab) == self.voters
        assert f"{FIRST}.node-password.k3s" in k3s(lab)["secrets"]
        assert self.identities() == self.vms
        written = len(lab.writes)
        later = self()
        assert later.exit_code == 0, later.text
        assert later.text.count("already in cluster, skipping") == len(self.vms), later.text
        assert lab.writes[written:] == []


def save_vms(lab, *nodes):
    """Back up the VMs of these nodes in Proxmox. Return what restores them without starting them."""
    lines = {}
    for vmid, vm in lab.snapshot()["vms"].items():
        if vm["node"] in nodes:
            lab.shell(vm["node"], f"vzdump {vmid} --storage local")
            listed = lab.shell(vm["node"], "pvesm list local --content backup")
            lines[vm["node"]] = f"qmrestore {re.findall(r'local:backup/[^ ]+', listed)[-1]} {vmid}"
    return lambda: [lab.shell(node, line) for node, line in lines.items()]


def volume_of(pod):
    return f"{STORAGE}/pvc-{pod}-data"


def lines_for_vm(text):
    """The command lines in `homelab ssh NAME 'LINE'` that a report has shown."""
    return [shlex.split(quoted)[0] for quoted in re.findall(r" ssh k3s-vm-\w+ ('[^']+')", text)]

"""Helpers that inspect and change the emulator's state in scenarios."""

from __future__ import annotations

import json
import re
from collections.abc import Callable
from pathlib import Path
from shlex import quote
from typing import Any

import yaml

from pvelab.lab import Arrival, Lab, Request
from support.quiet_ssh import ACCEPTS_NEW_KEYS

NO_JOIN: dict[str, str | None] = {"K3S_EXISTING_NODE_IP": None}
"""For scenarios that do not involve k3s."""

ONLY_PVE3 = {"NODE_ENABLED_1": "0", "NODE_ENABLED_2": "0"}
"""For scenarios that need only one VM, whose name is NAME."""
NAME = "k3s-vm-pve3"

ALL_MEMBERS = {"k3s-server", "k3s-vm-pve1", "k3s-vm-pve2", "k3s-vm-pve3"}
ROLE_TAGS = ("homelab-server", "homelab-agent")


def k3s(lab: Lab) -> dict[str, Any]:
    """Return the nodes, secrets and members of the only k3s cluster. A second cluster would be a serious bug."""
    (cluster,) = lab.snapshot()["k3s"]
    return dict(cluster)


def ready_members(lab: Lab) -> set[str]:
    return {name for name, node in k3s(lab)["nodes"].items() if node["ready"]}


def servers(lab: Lab) -> set[str]:
    nodes = k3s(lab)["nodes"]
    return {name for name, node in nodes.items() if "node-role.kubernetes.io/control-plane" in node["labels"]}


def voters(lab: Lab) -> list[str]:
    """Node names of the voting etcd members."""
    return sorted(name.rpartition("-")[0] for name, kind in k3s(lab)["members"].items() if kind == "voter")


def vm_on(lab: Lab, node: str) -> tuple[int, dict[str, Any]]:
    """VMID and data of the one VM on a node."""
    ((vmid, vm),) = ((vmid, vm) for vmid, vm in lab.snapshot()["vms"].items() if vm["node"] == node)
    return int(vmid), dict(vm)


def address_of(lab: Lab, node: str) -> str:
    """Return the address of the VM on this node."""
    return address(lab, vm_on(lab, node)[1]["config"]["name"])


def address(lab: Lab, name: str) -> str:
    """Return the address of a machine."""
    return lab.shell(name, "hostname -I").split()[0]


def trusting(home: Path, *lines: str) -> None:
    """Write an ssh_config with these lines that accepts every host key, because those of the VMs are unknown."""
    folder = home / ".ssh"
    folder.mkdir(mode=0o700, exist_ok=True)
    (folder / "config").write_text("\n".join([*lines, ACCEPTS_NEW_KEYS]))


def uuid_of(vm: dict[str, Any]) -> str:
    return str(vm["config"]["smbios1"]).removeprefix("uuid=")


def uuids(lab: Lab) -> dict[int, str]:
    """Return the identity of each VM's OS, which survives a start but not a rebuild."""
    return {vmid: f"{uuid_of(vm)} on {system_disk(vm)}" for vmid, vm in lab.snapshot()["vms"].items()}


def system_disk(vm: dict[str, Any]) -> str:
    """The volume that a VM boots from; empty if it has none."""
    boot = re.search(r"order=(\w+)", str(vm["config"].get("boot")))
    return str(vm["config"].get(boot[1], "")).partition(",")[0] if boot else ""


def work_on(lab: Lab) -> list[Request]:
    """Return all writes except those for the cluster lock."""
    return [one for one in lab.writes if "/pools" not in one.what]


def nodes_with_running_vm(lab: Lab) -> list[str]:
    return sorted(vm["node"] for vm in lab.snapshot()["vms"].values() if vm["status"] == "running")


_VERBS = {"get": "GET", "ls": "GET", "create": "POST", "set": "PUT", "delete": "DELETE"}
_QM = re.compile(r"\bqm (\w+) (\d+)")
_PVESH = re.compile(r"\bpvesh (\w+) (\S+)")


def asked(arrival: Arrival) -> str:
    """Describe a Proxmox request as METHOD PATH on either transport. Other command lines are unchanged."""
    if arrival.method:
        return f"{arrival.method} {arrival.path}"
    if found := _PVESH.search(arrival.command_line):
        return f"{_VERBS.get(found[1], found[1])} {found[2]}"
    if found := _QM.search(arrival.command_line):
        vms, (verb, vmid) = f"/nodes/{arrival.machine}/qemu", found.groups()
        calls = {"create": f"POST {vms}", "destroy": f"DELETE {vms}/{vmid}", "config": f"GET {vms}/{vmid}/config"}
        calls |= {"set": f"PUT {vms}/{vmid}/config", "resize": f"PUT {vms}/{vmid}/resize"}
        return calls.get(verb, f"POST {vms}/{vmid}/status/{verb}")
    return arrival.command_line


def before(
    lab: Lab, request: str | Callable[[Arrival], object], happens: Callable[[], object], *, each: bool = False
) -> None:
    """Run a callback just before the first matching request, or before all of them with `each`.

    `request` is a predicate, or a pattern that must match the whole result of `asked`.
    """
    found: list[Arrival] = []

    def fits(arrival: Arrival) -> bool:
        if isinstance(request, str):
            return re.fullmatch(request, asked(arrival), re.DOTALL) is not None
        return bool(request(arrival))

    def listen(arrival: Arrival) -> None:
        if (each or not found) and fits(arrival):
            found.append(arrival)
            happens()

    lab.on_request(listen)


def take_out(lab: Lab, name: str) -> None:
    """Remove an agent from the cluster and stop its k3s, while the VM keeps running."""
    lab.shell(name, "systemctl disable --now k3s-agent")
    lab.shell("k3s-server", f"kubectl delete node {name}")
    lab.wait_until(lambda: name not in k3s(lab)["nodes"])


def when(lab: Lab, condition: Callable[[], object], happens: Callable[[], object]) -> None:
    """Run a callback as soon as a condition holds. It is checked every simulated second."""
    if condition():
        happens()
    else:
        lab.later(1.0, lambda: when(lab, condition, happens))


def never_joined(lab: Lab) -> None:
    """Remove the record of k3s membership from every VM, as in a setup without a cluster."""
    for vmid, vm in lab.snapshot()["vms"].items():
        if "description" in vm["config"]:
            tags = [tag for tag in vm["config"].get("tags", "").split(";") if tag not in ROLE_TAGS]
            change(lab, vmid, description="", tags=";".join(tags))


def hang(lab: Lab, node: str = "pve3", *, is_busy: bool = False) -> None:
    """Restart the VM so that it hangs in this one boot. One that `is_busy` keeps writing its log, so it is not dead."""
    vmid, vm = vm_on(lab, node)
    name = vm["config"]["name"]
    emergency_mode = lab.passing_fault("emergency-mode", machine=name)
    with emergency_mode if is_busy else lab.passing_fault("stuck-boot", vm=name):
        lab.shell(node, f"qm stop {vmid}; qm start {vmid}")


def break_os(lab: Lab, node: str = "pve3") -> None:
    """Let the VM of this node hang whenever it boots from its present OS disk, until the faults are cleared."""
    vmid, vm = vm_on(lab, node)
    lab.fault("bad-config", vmid=vmid, option="scsi0", value=vm["config"]["scsi0"], effect="boot")


def until_not_ready(lab: Lab, name: str) -> None:
    """Let time pass until the cluster has noticed that a member does not answer."""
    lab.wait_until(lambda: name not in ready_members(lab))


def change(lab: Lab, vmid: int, **values: str) -> None:
    """Edit a VM's configuration as a user would. An empty value removes the option."""
    words = [f"--{key} {quote(value)}" if value else f"--delete {key}" for key, value in values.items()]
    lab.shell(lab.snapshot()["vms"][vmid]["node"], f"qm set {vmid} {' '.join(words)}")


def giving_up(node: str) -> tuple[str, str]:
    """Return the option that lets a VM join as a new node after `cannot_move_data`."""
    return "--allow-data-loss", node


def cannot_move_data(lab: Lab) -> None:
    """Make some k3s data unreadable in every VM, as on a damaged disk."""
    lab.fault("on", do="error", command="du -sxB1", status=1, text="du: cannot read directory: Input/output error")


def power_off(lab: Lab, *nodes: str) -> None:
    """Crash the VMs on these nodes."""
    lab.power_off(*(vmid for vmid, vm in lab.snapshot()["vms"].items() if vm["node"] in nodes))


def assert_untouched(lab: Lab, before: dict[str, Any]) -> None:
    assert lab.snapshot()["vms"] == before["vms"]
    assert lab.writes == []


def twin(lab: Lab, vmid: int, node: str, name: str) -> None:
    """Create another VM with this name on a node."""
    lab.shell(node, f"qm create {vmid} --name {name} --memory 512")


def limited_token(lab: Lab, without: str) -> str:
    """Create a token with all privileges that a run needs, except on one path."""
    roles = {
        "/": "PVEAuditor",
        "/vms": "PVEVMAdmin",
        "/storage/local": "PVEDatastoreAdmin",
        "/storage/vmdata": "PVEDatastoreAdmin",
        "/sdn/zones/localnetwork": "PVESDNUser",
    }
    made = json.loads(lab.shell("pve1", "pveum user token add root@pam lim --privsep 1 --output-format json"))
    for path, role in roles.items():
        if path != without:
            permit(lab, path, role)
    return f"{LIMITED}={made['value']}"


LIMITED = "root@pam!lim"


def permit(lab: Lab, path: str, role: str) -> None:
    """Grant the limited token a role on a path."""
    lab.shell("pve1", f"pveum acl modify {path} --tokens '{LIMITED}' --roles {role}")


def forbid(lab: Lab, path: str, role: str) -> None:
    """Revoke the limited token's role on a path."""
    lab.shell("pve1", f"pveum acl delete {path} --tokens '{LIMITED}' --roles {role}")


def use_k3s(lab: Lab, server: str, version: str) -> None:
    """Install another k3s release on a server, and wait until it is up again."""
    url = f"{lab.env['K3S_ARTIFACT_URL']}/{version.replace('+', '%2B')}/k3s"
    lab.shell(server, f"curl -sfLo /usr/local/bin/k3s {url} && systemctl restart k3s && sleep 60")


def all_ready(lab: Lab) -> bool:
    """Is every Node of the cluster Ready?"""
    return all(node["ready"] for node in k3s(lab)["nodes"].values())


def pool_members(lab: Lab, pool: str) -> set[int]:
    """The VMIDs in a pool."""
    found = json.loads(lab.shell("pve1", f"pvesh get /pools/{pool} --output-format json"))
    return {member["vmid"] for member in found["members"] if member["type"] == "qemu"}


def create(lab: Lab, document: dict[str, Any]) -> None:
    """Create an object in the cluster."""
    lab.shell("k3s-server", f"echo {quote(json.dumps(document))} > /tmp/new.json && kubectl create -f /tmp/new.json")


def server_of(lab: Lab, name: str) -> str:
    """Return the server URL with which a node was configured to join."""
    return str(yaml.safe_load(lab.shell(name, "cat /etc/rancher/k3s/config.yaml"))["server"])

"""Helpers for scenarios with workload data in host paths."""

from __future__ import annotations

import json
import posixpath
import re
from shlex import quote

from pvelab.lab import Lab
from support.scenarios.leaving_members import a_replica
from support.scenarios.world import NAME

AWKWARD = ("/etc/pihole", "/médias/.my films", '/var/lib/it\'s "[2020]" 100%')
DATA = "/var/lib/homelab/data"


def write_state(lab: Lab, vm: str, paths: tuple[str, ...], text: str) -> None:
    for path in map(quote, paths):
        lab.shell(vm, f"mkdir -p {path}; echo {text} > {path}/state")
    lab.shell(vm, "sync")


def states(lab: Lab, vm: str, paths: tuple[str, ...]) -> set[str]:
    return {lab.shell(vm, f"cat {quote(path)}/state || true").strip() for path in paths}


def moved(lab: Lab, vm: str = NAME) -> set[str]:
    targets = re.findall(rf"(?m)^{DATA}(\S+) \1 .*required-by=k3s", lab.shell(vm, "cat /etc/fstab"))
    return {re.sub(r"\\([0-7]{3})", lambda octal: chr(int(octal[1], 8)), target) for target in targets}


def host_path_line(path: str) -> str:
    """Return the fstab entry that version 1.4.2 wrote for a directory on the data disk."""
    units = ("k3s.service", "k3s-agent.service")
    options = ",".join(f"x-systemd.{relation}={unit}" for relation in ("before", "required-by") for unit in units)
    return f"{DATA}{path} {path} none bind,nofail,{options} 0 0"


def mount_in_pod(
    lab: Lab, written: tuple[str, ...], read_only: tuple[str, ...], vm: str = NAME, server: str = "k3s-server"
) -> None:
    """Create or replace a pod that is pinned to the VM. A path with a dot in it is a single file."""
    paths = (*written, *read_only)
    kinds = ["FileOrCreate" if "." in path else "Directory" for path in paths]
    volumes = [{"name": f"v{at}", "hostPath": {"path": path, "type": kinds[at]}} for at, path in enumerate(paths)]
    mounts = [
        {"name": f"v{at}", "mountPath": f"/v{at}", "readOnly": path in read_only} for at, path in enumerate(paths)
    ]
    pod = a_replica("app")
    pod["spec"] |= {"nodeName": vm, "nodeSelector": {"kubernetes.io/hostname": vm}, "volumes": volumes}
    pod["spec"]["containers"][0]["volumeMounts"] = mounts
    lab.shell(server, f"k3s kubectl delete pod app || true; echo {quote(json.dumps(pod))} | k3s kubectl create -f -")


def write_files(lab: Lab, paths: tuple[str, ...], text: str, vm: str = NAME) -> None:
    for path in paths:
        lab.shell(vm, f"mkdir -p {quote(posixpath.dirname(path))}; echo {text} > {quote(path)}; sync")


def read_files(lab: Lab, paths: tuple[str, ...], vm: str = NAME) -> set[str]:
    return {lab.shell(vm, f"cat {quote(path)} || true").strip() for path in paths}

"""User data that must survive on a VM: a volume, a pod's host path and a file in /home."""

from __future__ import annotations

import json
import shlex
from contextlib import suppress
from posixpath import dirname

from pvelab.lab import Lab
from support.scenarios.leaving_members import a_replica

FOLDER = "/opt/app"
FILES = (f"{FOLDER}/db", "/home/ubuntu/notes", "/var/lib/rancher/k3s/storage/photos/one")


def plant(lab: Lab, vm: str) -> None:
    for path in FILES:
        lab.shell(vm, f"mkdir -p {dirname(path)}; echo precious > {path}")
    _create_pod(lab, vm)


def contents(lab: Lab, vm: str) -> dict[str, str]:
    """Return the data, keyed as in `end_state`. It is empty if the VM is off."""
    with suppress(KeyError):
        return {f"/data/{vm}{path}": lab.shell(vm, f"cat {path} || true").strip() for path in FILES}
    return {}


def _server(lab: Lab, vm: str) -> str:
    return next(iter(lab.k3s_servers), vm)


def _create_pod(lab: Lab, vm: str) -> None:
    pod = a_replica("app")
    pod["spec"] |= {"nodeName": vm, "nodeSelector": {"kubernetes.io/hostname": vm}}
    pod["spec"]["volumes"] = [{"name": "data", "hostPath": {"path": FOLDER}}]
    lab.shell(_server(lab, vm), f"echo {shlex.quote(json.dumps(pod))} | k3s kubectl create -f -")

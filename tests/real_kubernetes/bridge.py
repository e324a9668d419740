"""Replaces the emulator's Kubernetes with a real control plane.

kubectl in the emulated VMs is the real one, and port 6443 forwards reads. The emulator still decides whether k3s
answers, and handles joins, etcd membership and snapshots. It does not learn that a Node was deleted.
"""

from __future__ import annotations

import asyncio
import json

import pytest

from pvelab.guest import guests
from pvelab.guest.machine import GuestMachine
from pvelab.k3s import command as k3s_command
from pvelab.k3s import endpoint as k3s_endpoint
from pvelab.kubernetes import kube_api
from pvelab.kubernetes import kubectl as emulated
from pvelab.kubernetes.kube_objects import KubeError
from pvelab.lab import Lab
from pvelab.network.machines import Process
from real_kubernetes.control_plane import ApiError, ControlPlane, Document


class Bridge:
    def __init__(self, lab: Lab, plane: ControlPlane) -> None:
        self._lab = lab
        self._plane = plane

    def connect(self, patch: pytest.MonkeyPatch) -> None:
        """Send Kubernetes requests to the real control plane. Call this before the emulator creates its machines."""
        patch.setattr(guests, "kubectl", self._run_kubectl)
        patch.setattr(k3s_command, "kubectl", self._run_kubectl)
        patch.setattr(k3s_endpoint, "answer", self._forward)

    def running_nodes(self) -> list[Document]:
        """Return the Node of each emulated machine whose kubelet is running."""

        def read(_world: object) -> list[Document]:
            cluster = self._lab._site.first_cluster()
            return [node for node in cluster.store.list("nodes") if node["metadata"]["name"] in cluster.kubelets]

        return self._lab.look(read)

    def _forward(self, _cluster: object, request: kube_api.Request) -> tuple[int, Document]:
        assert request.method == "GET", request
        try:
            return 200, self._plane.request("GET", request.path)
        except ApiError as error:
            return error.status, json.loads(error.body)

    async def _run_kubectl(self, guest: GuestMachine, process: Process) -> int:
        try:
            await emulated._connect(guest, process, patience_s=10)
        except (emulated.KubectlError, KubeError):
            process.out.clear()
            return await emulated.kubectl(guest, process)  # prints why k3s does not answer on this machine
        arguments = process.argv[1:]
        stdin = await process.read() if "-" in arguments else b""
        done = await asyncio.to_thread(self._plane.kubectl, arguments, stdin)
        process.out += done.stdout
        process.err += done.stderr
        return done.returncode

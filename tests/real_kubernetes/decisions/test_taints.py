"""Edits taints with the real kubectl, and reads them back as homelab does."""

from real_kubernetes.local_server import LocalServer
from real_kubernetes.manifests import bare_pod
from real_kubernetes.sandbox import Sandbox
from real_kubernetes.waiting import wait_for
from support.scenarios.taints import KUBECTL_STEPS


def test_taints_are_added_and_removed_and_no_execute_evicts_a_pod(sandbox: Sandbox):
    servers = LocalServer(sandbox.plane)
    sandbox.start(bare_pod("plain"), pods=1)

    for arguments, output, taints in KUBECTL_STEPS:
        result = servers.run(["kubectl", "taint", "node", sandbox.node, *arguments.split()])
        assert output in result.stdout + result.stderr
        assert [set(node.taints) for node in servers.nodes() if node.name == sandbox.node] == [taints]

    wait_for(lambda: len(sandbox.pods()), 0)

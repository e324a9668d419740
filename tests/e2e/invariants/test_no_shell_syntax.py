"""Remote commands consist of programs and arguments, without shell syntax."""

from __future__ import annotations

import pytest

from pvelab.lab import Request
from support.request_check import shell_findings
from support.scenarios.harness import over_api_and_ssh
from support.scenarios.world import ONLY_PVE3

INSTALLING = "sh /var/lib/homelab/install-k3s.sh"


@over_api_and_ssh
def test_remote_shells_run_only_the_scripts_of_homelab(lab, homelab, via):
    """The fixture `programs_only` applies the same check to every other scenario."""
    assert homelab("--via", via, KUBECONFIG=None, **ONLY_PVE3).exit_code == 0
    lab.shell("pve3", "qm stop 100")
    assert homelab("--via", via, KUBECONFIG=None, **ONLY_PVE3).exit_code == 0

    given = [request.what for request in lab.requests if request.via == "ssh"]
    assert shell_findings(lab.requests) == []
    assert sum(line.endswith(INSTALLING) for line in given) == 1  # a rebuilt VM gets k3s from its data disk
    assert "unused0" in lab.snapshot()["vms"][100]["config"]


@pytest.mark.parametrize(
    "line",
    ["sh -c hostname", "sudo -n bash /x", "a && b", "cat x > y", "ls *.conf", "echo $HOME", "a; b", "echo 'unclosed"],
)
def test_line_that_needs_a_shell_is_noticed(line):
    assert shell_findings([Request("ssh", "pve1", line)]) == [line]

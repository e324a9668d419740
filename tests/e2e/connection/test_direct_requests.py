"""The shortcut that other scenarios take, in support/direct.py, gives the same results as the sockets."""

from collections import Counter

import pytest

from support import direct
from support.scenarios.world import ONLY_PVE3


@pytest.mark.skipif(not direct.has_reviewed_libraries(), reason="every scenario uses the sockets")
def test_run_makes_the_same_requests_in_memory_as_over_sockets(lab, homelab, monkeypatch, mocker):
    def run_and_list_requests():
        earlier = len(lab.requests)
        run = homelab("doctor", **ONLY_PVE3)
        # On a busy machine, another host may be the first to connect, and is then asked for the cluster's status.
        return run.exit_code, Counter(
            (request.via, "any" if request.what == "GET /cluster/status" else request.node, request.what)
            for request in lab.requests[earlier:]
        )

    lab.reset("healthy")
    run_and_list_requests()  # the first run also learns keys and certificates
    over_sockets = run_and_list_requests()
    direct.send_requests_directly(monkeypatch)
    commands = mocker.spy(direct.DirectSession, "exec_command")
    api_requests = mocker.spy(direct.DirectRequest, "send")

    assert run_and_list_requests() == over_sockets
    assert commands.called
    assert api_requests.called

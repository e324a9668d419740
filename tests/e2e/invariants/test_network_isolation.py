"""A run against the emulator contacts only the emulator's addresses, whatever the real machines are called."""

import socket

from support.scenarios.harness import over_api_and_ssh


@over_api_and_ssh
def test_a_run_looks_for_no_node_in_the_real_network(lab, homelab, via, monkeypatch):
    asked, look_up = set(), socket.getaddrinfo

    def listening(host, *rest, **more):
        asked.add(host)
        return look_up(host, *rest, **more)

    monkeypatch.setattr("socket.getaddrinfo", listening)
    lab.fault("node-down", node="pve3")

    homelab("--via", via, NODE_ENABLED_1="0")

    assert {host for host in asked if not str(host).startswith(lab.network.node(1)[:7])} == set()

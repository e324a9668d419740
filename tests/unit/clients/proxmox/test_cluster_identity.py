"""A cluster whose CA cannot be seen has no identity, so its state is found by the names of its hosts."""

from unittest.mock import Mock

from homelab.clients.proxmox.queries import ProxmoxQueries


def test_host_that_lists_no_ca_gives_no_identity(monkeypatch):
    link = Mock(node="pve1", **{"call.return_value": [{"filename": "pve-ssl.pem", "pem": "a certificate"}]})
    pve = ProxmoxQueries({"pve1": link}, Mock(now=lambda: 0))
    monkeypatch.setattr(pve, "uses_ssh", lambda _node: False)

    assert pve.cluster_identity() == ("", "")

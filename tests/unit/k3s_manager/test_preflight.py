"""What is checked before a VM's k3s data moves to a data disk."""

from unittest.mock import Mock

from homelab.k3s_manager import preflight


def test_data_is_measured_without_asking_a_server_if_none_is_configured(monkeypatch):
    k3s = Mock()
    k3s.servers.config.is_join_wanted = False
    for name, result in (("measure_used_bytes", 5), ("check_directories", None), ("list_obstacles", [])):
        monkeypatch.setattr(preflight, name, Mock(return_value=result))

    assert preflight.measure_data_bytes(k3s, Mock()) == 5
    k3s.servers.node.assert_not_called()

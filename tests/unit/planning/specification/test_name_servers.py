"""Which DNS servers a VM can take from its host."""

import pytest

from homelab.planning.specification.name_servers import (
    check_kept_servers,
    describe_loss,
    inherits_servers,
    list_reachable,
)
from unit.builders import node_config


@pytest.mark.parametrize(
    ("on_host", "reachable", "is_lost"),
    [
        ((), [], False),
        (("192.0.2.1", "fd00::1"), ["192.0.2.1", "fd00::1"], False),
        (("127.0.0.53", "192.0.2.1"), ["192.0.2.1"], False),
        (("127.0.0.1", "::1"), [], True),
        (("100.100.100.100", "fd7a:115c:a1e0::53"), [], True),
    ],
)
def test_servers_that_answer_only_on_the_host_are_of_no_use(on_host, reachable, is_lost):
    assert list_reachable(on_host) == reachable
    assert bool(describe_loss(on_host)) is is_lost


@pytest.mark.parametrize(
    ("ip_config", "own", "inherits"),
    [("ip=192.0.2.5/24", None, True), ("ip=192.0.2.5/24", "192.0.2.1", False), ("ip=dhcp", None, False)],
)
def test_only_a_static_vm_without_its_own_servers_inherits(ip_config, own, inherits):
    assert inherits_servers(ip_config, own) is inherits


@pytest.mark.parametrize(
    ("on_host", "warns"),
    [(("192.0.2.2",), False), (("198.51.100.1",), True), (("100.100.100.100",), False), ((), False)],
)
def test_kept_servers_are_doubted_once_the_host_uses_only_others(on_host, warns):
    assert bool(check_kept_servers(node_config(nameserver="192.0.2.1 192.0.2.2"), on_host)) is warns

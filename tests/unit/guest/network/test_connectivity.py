"""What a VM can reach."""

import pytest

from homelab.errors import NodeFailed, TimedOut
from homelab.guest.network.connectivity import find_gateway_fault, list_abilities, require_abilities
from support.clock import SteppingClock
from support.fake_shell import FakeShell, done


def test_name_lookup_that_hangs_after_a_change_counts_as_a_lost_ability():
    def hang(line, _typed):
        raise TimedOut(line, "the command timed out")

    before = list_abilities(FakeShell(lambda *_: done()))

    with pytest.raises(NodeFailed, match="it can no longer resolve the name"):
        require_abilities(FakeShell(hang), before, SteppingClock())


VIA = "default via 192.0.2.1 dev eth0"


@pytest.mark.parametrize(
    ("answers", "fault"),
    [
        ([VIA, "lladdr 02:00:00:00:00:01 REACHABLE"], ""),
        ([VIA, "FAILED", "", "lladdr 02:00:00:00:00:01 REACHABLE"], ""),
        ([VIA, "FAILED", "", "INCOMPLETE"], "its gateway 192.0.2.1 does not answer"),
        (["", "default via fe80::1 dev eth0", "", "", "router FAILED"], "its gateway fe80::1 does not answer"),
        (["", ""], "it has no default route"),
        (["default dev wg0 scope link"], ""),
        (["default via 203.0.113.255 dev dummy0", "", "", ""], ""),
    ],
    ids=["needs-no-packet", "is-back", "dead", "only-ipv6", "no-route", "tunnel", "air-gapped"],
)
def test_gateway_is_faulty_if_it_is_missing_or_ignores_arp(answers, fault):
    outputs = iter(answers)

    assert find_gateway_fault(FakeShell(lambda *_: done(next(outputs)))) == fault

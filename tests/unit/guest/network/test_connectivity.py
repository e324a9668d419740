"""What a VM can reach before and after a change of its network."""

import pytest

from homelab.errors import NodeFailed, TimedOut
from homelab.guest.network.connectivity import list_abilities, require_abilities
from support.clock import SteppingClock
from support.fake_shell import FakeShell, done


def test_name_lookup_that_hangs_after_a_change_counts_as_a_lost_ability():
    def hang(line, _typed):
        raise TimedOut(line, "the command timed out")

    before = list_abilities(FakeShell(lambda *_: done()))

    with pytest.raises(NodeFailed, match="it can no longer resolve the name"):
        require_abilities(FakeShell(hang), before, SteppingClock())

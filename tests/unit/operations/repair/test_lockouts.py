"""When a scheduled run tells the owner that a recovery keeps it from repairing anything."""

from unittest.mock import Mock

import pytest

from homelab.context import Context
from homelab.errors import LockedOut
from homelab.model import RunResult
from homelab.operations.repair import lockouts
from support.clock import SteppingClock


@pytest.mark.parametrize(("waited_s", "is_told"), [(3599, False), (3600, True)])
def test_unfinished_recovery_is_reported_after_an_hour(tmp_path, waited_s, is_told):
    clock = SteppingClock()
    for seconds in (0, waited_s):
        clock.advance(seconds)
        context = Mock(Context, clock=clock, state_dir=tmp_path, other_run=None, result=RunResult())
        context.report.is_cron = True
        context.cluster_lock.find_recovery.return_value = "laptop"
        with pytest.raises(LockedOut), lockouts.giving_way(context):
            raise LockedOut("a recovery holds the lock", "", "Finish it.")

    told = [call.args[0] for call in context.interruption.request.call_args_list]
    assert [("recovery has been unfinished" in error.what, error.cure) for error in told] == [
        (True, "Finish it.")
    ] * is_told
    assert context.result.is_waiting_for_lock is not is_told

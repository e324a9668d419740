"""How a command words its refusal while other work is unfinished."""

import pytest

from homelab.errors import Failed
from homelab.model import Outcome, Status
from homelab.state.journal import RESTORING
from homelab.vm_manager.resumption import settle_unfinished
from unit.contexts import context


@pytest.mark.parametrize(
    ("status", "what"), [(Status.CHANGED, "cannot continue"), (Status.FAILED, "no changes were made")]
)
def test_refusal_names_the_unfinished_restore_and_admits_earlier_changes(status, what):
    run = context(None)
    run.journal.note(RESTORING, file="/backups/cluster.tar")
    run.report.add([Outcome("pve1", status, "an earlier step")])

    with pytest.raises(Failed) as refusal:
        settle_unfinished(run, "backup")

    assert (refusal.value.what, refusal.value.why) == (what, "an earlier `homelab restore` is not finished")
    assert "restore /backups/cluster.tar" in refusal.value.cure

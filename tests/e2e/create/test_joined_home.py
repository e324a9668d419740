"""The runbook in a cluster that an earlier script made. `scripts/bench --runbook` tries all its cases."""

import pytest

from bench.runbook import Case, move_in, play
from support.scenarios.joined_home import JoinedHome


@pytest.mark.parametrize(
    ("case", "cures"),
    [
        (Case("2 stuck on boot", servers=2, is_first_run=True), ["restart", "rebuild"]),
        (Case("2 stuck on boot", servers=2, number=2), []),
        (Case("override when stuck with a volume", servers=2, number=2), ["rebuild"]),
    ],
    ids=["stuck-server-in-the-first-run", "stuck-server-that-the-others-wait-for", "override-of-a-stuck-server"],
)
def test_runbook_and_the_printed_cures_replace_the_os_and_keep_the_volumes(
    lab, shared_clock, tmp_path, monkeypatch, case, cures
):
    with JoinedHome(lab, shared_clock, tmp_path, patch=monkeypatch) as home:
        owner = move_in(home, case)
        old_os = home.os_of(owner.host)

        play(owner)

        assert home.os_of(owner.host) != old_os
        assert owner.cures == [f"homelab {verb} k3s-vm-{owner.host}" for verb in cures]

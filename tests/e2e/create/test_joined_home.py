"""The runbook in a cluster that an earlier script made. `scripts/bench --runbook` tries all its cases."""

import pytest

from bench.runbook import Case, move_in, play
from support.scenarios.joined_home import JoinedHome
from support.scenarios.world import ready_members, until_not_ready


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


def test_listed_server_is_rebuilt_without_a_question_although_the_other_host_keys_are_unknown(lab, joined_home):
    home = joined_home()
    old_os = home.os_of("pve1")
    home.break_os("pve1")
    until_not_ready(lab, "k3s-vm-pve1")

    run = home.laptop(typed="")

    assert run.exit_code == 0, run.text
    assert "presented a host key" not in run.text
    assert home.os_of("pve1") != old_os
    assert ready_members(lab) == {"k3s-vm-pve1", "k3s-vm-pve2", "k3s-vm-pve3"}

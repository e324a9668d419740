"""k3s is not started behind the back of someone who may be working on its data."""

import pytest

from homelab.k3s_manager.data_disk import k3s_units
from support.fake_shell import done
from unit.k3s_manager.data_disk.machines import machine


@pytest.mark.parametrize(
    ("state", "is_enabled", "was_stopped", "is_started", "counts_as_stopped"),
    [
        pytest.param("inactive", True, False, True, False, id="did-not-start-at-boot"),
        pytest.param("inactive", True, True, False, True, id="stopped"),
        pytest.param("inactive", False, False, False, True, id="disabled"),
        pytest.param("active", True, False, False, False, id="running"),
        pytest.param("active", False, False, False, False, id="disabled-but-running"),
    ],
)
def test_k3s_that_someone_has_turned_off_stays_off(
    mocker, state, is_enabled, was_stopped, is_started, counts_as_stopped
):
    mocker.patch.object(k3s_units, "was_stopped_by_others", autospec=True, return_value=was_stopped)
    answers = {
        "LoadState": done(f"Id=k3s.service\nLoadState=loaded\nActiveState={state}\n"),
        "is-enabled": done("enabled\n") if is_enabled else done("disabled\n", exit_code=1),
    }
    shell = machine(answers=answers)

    assert [service.is_stopped for service in k3s_units.read_services(shell, "VM")] == [counts_as_stopped]
    assert k3s_units.start_k3s(shell, "VM") is is_started
    assert any("systemctl start" in line for line in shell.commands) is is_started

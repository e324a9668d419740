"""RunResult collects the plans and outcomes of all passes of a command."""

from homelab.errors import ExitCode, Problem
from homelab.model import Outcome, RunResult, Status


def test_successful_retry_replaces_only_the_failure_of_its_own_node():
    result = RunResult(running_vmids={1: 100})
    result.add(Outcome.failed(node, Problem("no answer", "", "")) for node in ("pve1", "pve2"))

    result.drop_failures("pve1")
    result.add([Outcome("pve1", Status.CHANGED, "rebuilt")])

    assert (result.has_failed("pve1"), result.has_failed("pve2")) == (False, True)
    assert result.exit_code is ExitCode.PARTLY


def test_interruption_decides_the_exit_code_even_without_a_failure():
    assert RunResult().exit_code is ExitCode.OK
    assert RunResult(is_interrupted=True).exit_code is ExitCode.INTERRUPTED

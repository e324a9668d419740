"""How Proxmox passes on the guest agent's results and errors, over the API and with qm."""

from __future__ import annotations

import pytest

from pvelab.network.machines import AgentError
from replay.stage import Stage

AGENT = "/nodes/pve1/qemu/100/agent"


@pytest.fixture
def stage(stage: Stage) -> Stage:
    """A VM that runs, with an agent that answers."""
    stage.as_root("POST", "/nodes/pve1/qemu", {"vmid": "100", "agent": "1", "memory": "64", "start": "1"})
    stage.guests.agent_answers = True
    return stage


def test_agent_error_is_a_result_for_plain_commands_and_a_failure_for_those_with_parameters(
    stage: Stage, monkeypatch: pytest.MonkeyPatch
) -> None:
    def refuses(_vm: object, command: str, _params: object) -> None:
        raise AgentError(f"Command {command} has been disabled")

    monkeypatch.setattr(stage.guests, "agent", refuses)
    plain = stage.ask("GET", f"{AGENT}/network-get-interfaces")
    said = {"class": "GenericError", "desc": "Command network-get-interfaces has been disabled"}
    assert (plain.status, plain.json["data"]) == (200, {"result": {"error": said}})
    read = stage.ask("GET", f"{AGENT}/file-read", params={"file": "/etc/hostname"})
    assert (read.status, read.reason) == (500, "Agent error: Command file-read has been disabled")


def test_agent_that_is_configured_but_off_does_not_answer(stage: Stage) -> None:
    stage.as_root("POST", "/nodes/pve1/qemu", {"vmid": "101", "agent": "0", "memory": "64", "start": "1"})
    stage.guests.agent_answers = False
    ran = stage.shell(["qm", "guest", "exec", "101", "--", "true"])
    assert (ran.exit_code, ran.err) == (255, "QEMU guest agent is not running\n")


@pytest.mark.parametrize(
    ("line", "code", "out", "err"),
    [
        ("qm guest exec 100", 255, "", "command or input-data (or both) required\n"),
        (
            "qm guest exec 100 --synchronous 0 --timeout 3 -- true",
            255,
            "",
            "400 Parameter verification failed.\nsynchronous: needs to be set for 'timeout'\n"
            "qm guest exec <vmid> [<extra-args>] [OPTIONS]\n",
        ),
    ],
)
def test_qm_guest_handles_edge_cases(stage: Stage, line: str, code: int, out: str, err: str) -> None:
    ran = stage.line(line)
    assert (ran.exit_code, ran.out, ran.err) == (code, out, err)

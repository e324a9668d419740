"""Checks inside a machine before k3s is set up. Permanent problems fail at once, and transient ones are retried."""

from __future__ import annotations

import shlex
from base64 import b64encode
from collections.abc import Sequence
from dataclasses import dataclass

import pytest

from homelab.clients.ssh.shell import CommandResult
from homelab.errors import NodeFailed
from homelab.k3s_manager.cluster import ca
from homelab.k3s_manager.membership.join_checks import BOOT_TIMEOUT_S, ExpectedIdentity, check_vm
from support.clock import SteppingClock
from support.fake_shell import FakeShell, done

URL = "https://192.0.2.10:6443"
NAME = "k3s-vm-a"
TIME_S = 1_795_000_000
DATE = "Wed, 18 Nov 2026 11:06:40 GMT"


def certificate(text: str) -> str:
    return f"-----BEGIN CERTIFICATE-----\n{b64encode(text.encode()).decode()}\n-----END CERTIFICATE-----\n"


OURS = certificate("ours")
WANTED = ExpectedIdentity(NAME, URL, ca.fingerprints(OURS))


@dataclass(frozen=True)
class Said:
    """The responses of a machine, which is healthy by default. `code` is curl's exit code."""

    name: str = NAME
    route: str = "default via 192.0.2.1 dev eth0"
    time: str = str(TIME_S)
    after: str = ""
    date: str = DATE
    pem: str = OURS
    code: int = 0

    def answers(self) -> dict[str, CommandResult]:
        """Return the responses by program. `date` runs before and after curl."""
        head = f"HTTP/2 200 \r\ndate: {self.date}\r\n\r\n" if self.date else ""
        return {
            "hostname": done(f"{self.name}\n"),
            "ip": done(self.route),
            "date": done(f"{self.time}\n"),
            "curl": done("" if self.code else f"{head}{self.pem}", exit_code=self.code),
            "date afterwards": done(f"{self.after or self.time}\n"),
        }


class Vm(FakeShell):
    """Gives the next set of responses at each check, and repeats the last one."""

    def __init__(self, *said: Said) -> None:
        super().__init__(self._answer)
        self._left = list(said)

    def run(self, command: Sequence[str], *, stdin: object = None, timeout_s: float = 30) -> CommandResult:  # noqa: ARG002
        self.commands.append(shlex.join(command))
        return self._answer(self.commands[-1], b"")

    def _answer(self, line: str, _: bytes) -> CommandResult:
        answers, (program, *words) = self._left[0].answers(), shlex.split(line)
        if program == "curl":
            assert words[-1] == f"{URL}/cacerts"
        if program == "date" and self.commands[-2].startswith("curl"):
            program = "date afterwards"
            self._left = self._left[1:] or self._left
        return answers[program]


def checked(*said: Said) -> float:
    """How long the check took, in seconds."""
    clock = SteppingClock()
    began = clock.now()
    check_vm(Vm(*said), WANTED, clock)
    return clock.now() - began


@pytest.mark.parametrize(
    "answer",
    [
        Said(),
        Said(time=str(TIME_S + 30)),
        Said(time=str(TIME_S - 40), after=str(TIME_S + 40)),
        Said(date=""),
        Said(date="soon"),
        Said(time="date: not found"),
        Said(after="date: not found"),
    ],
    ids=["well", "a-little-fast", "slow-answer", "server-tells-no-time", "no-date", "no-time", "no-time-later"],
)
def test_healthy_machine_is_checked_once(answer: Said) -> None:
    assert checked(answer) == 0


@pytest.mark.parametrize(
    ("answer", "what", "cure"),
    [
        (Said(name="ubuntu"), "the host name of the VM is ubuntu", "hostnamectl set-hostname k3s-vm-a"),
        (Said(name=""), "the host name of the VM is (empty)", "hostnamectl"),
        (Said(pem=certificate("another")), f"the VM reaches a different cluster at {URL}", "NETWORK_IFACES_n"),
    ],
)
def test_permanent_problem_fails_without_waiting(answer: Said, what: str, cure: str) -> None:
    with pytest.raises(NodeFailed, match="k3s-vm-a") as failed:
        checked(answer, Said())
    assert failed.value.what == f"{NAME}: {what}"
    assert cure in failed.value.cure


@pytest.mark.parametrize(
    ("answer", "what", "why", "cure"),
    [
        (Said(route=""), "the VM has no default route", "needs one to start", "CLOUD_IP_CONFIG_n"),
        (Said(code=28), "cannot reach the k3s server", "the connection timed out", "NETWORK_IFACES_n"),
        (Said(code=7), "cannot reach the k3s server", "the connection was refused", "firewall"),
        (Said(code=56), "cannot reach the k3s server", "curl exit code 56", "K3S_EXISTING_NODE_IP"),
        (Said(pem="<html>"), "cannot reach the k3s server", "not from a k3s server", "K3S_EXISTING_NODE_IP"),
        (Said(time=str(TIME_S - 600)), "the clock of the VM is 10m slow", URL, "timedatectl"),
        (Said(time=str(TIME_S + 31)), "the clock of the VM is 31s fast", URL, "NTP"),
    ],
)
def test_transient_problem_is_awaited_and_then_reported(answer: Said, what: str, why: str, cure: str) -> None:
    assert 0 < checked(answer, answer, Said()) <= BOOT_TIMEOUT_S

    with pytest.raises(NodeFailed) as failed:
        checked(answer)
    assert what in failed.value.what
    assert why in failed.value.why
    assert cure in failed.value.cure

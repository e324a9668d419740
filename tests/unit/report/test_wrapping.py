"""How errors, warnings and their cures are laid out."""

from __future__ import annotations

import pytest

from homelab.errors import Problem, join_hints, run_hint
from homelab.report import Report
from homelab.report.wrapping import GREP_PHRASES, format_topic, wrap_line, wrap_text
from support.output import Text, cures
from support.terminal import terminal
from unit.reported import Captured

LONG_COMMAND = "pvesh create /cluster/backup --vmid 100,101,102 --storage local --schedule 01:00 --mode snapshot"
SENTENCE = "Check that the token exists and has not expired, and that the clock of the Proxmox host is right."
PROBLEM = Problem("cannot log in", "the token was rejected", join_hints(SENTENCE, run_hint("Or run:", LONG_COMMAND)))


def test_a_pipe_gets_one_line_for_each_sentence(capsys: Captured) -> None:
    Report().problem(PROBLEM)

    assert capsys.readouterr().err.splitlines() == [
        "error: cannot log in: the token was rejected",
        f"  {SENTENCE}",
        "  Or run:",
        f"    {LONG_COMMAND}",
    ]


def test_command_with_the_longest_notes_and_twenty_rsa_keys_is_printed_whole(capsys: Captured) -> None:
    line = f"pvesh create /nodes/pve1/qemu --description {'n' * 8192} --sshkeys {'k' * 20 * 800} --scsi20 local:disk"

    Report().problem(Problem("the VM is missing", cure=run_hint("To create it again, run:", line)))

    assert capsys.readouterr().err.splitlines()[-1] == f"    {line}"


def test_cron_mail_wraps_sentences_at_80_columns_but_not_commands(capsys: Captured) -> None:
    Report(is_cron=True).problem(PROBLEM)

    err = capsys.readouterr().err
    assert [line for line in err.splitlines() if len(line) > 80] == [f"    {LONG_COMMAND}"]
    assert SENTENCE in Text(err)
    assert cures(err) == [f"{SENTENCE} Or run: {LONG_COMMAND}"]


def test_a_terminal_wraps_at_its_own_width(monkeypatch: pytest.MonkeyPatch) -> None:
    with terminal("", monkeypatch, columns=40) as screen:
        Report().problem(PROBLEM)

    assert screen.text.startswith("error: cannot log in: the token was\n       rejected\n  Check that")
    assert [line for line in screen.text.splitlines() if len(line) > 40] == [f"    {LONG_COMMAND}"]


@pytest.mark.parametrize("phrase", [*GREP_PHRASES, "`homelab undo pve1`", "12 GiB"])
def test_phrases_that_people_search_for_or_paste_are_never_split(phrase: str) -> None:
    for width in range(20, 90):
        assert phrase in "\n".join(wrap_line("pve1: ", f"the VM k3s-vm-pve1 (vmid=107) {phrase} for now", width))


def test_line_breaks_in_quoted_text_do_not_forge_lines(capsys: Captured) -> None:
    forged = "oops\nerror: forged\r\n    rm -rf /"
    Report().problem(Problem("failed", forged, "See\nerror: forged"))

    assert capsys.readouterr().err.splitlines() == [
        "error: failed: oops error: forged\\r rm -rf /",
        "  See",
        "  error: forged",
    ]


@pytest.mark.parametrize(
    ("text", "wrapped"),
    [
        ("\nThe cluster keeps running meanwhile.\n", "\nThe cluster keeps running\nmeanwhile.\n"),
        ("pve1: waiting for the k3s node to start", "pve1: waiting for the k3s node\n  to start"),
        ("  This uninstalls Traefik and its CRDs", "  This uninstalls Traefik and\n  its CRDs"),
        ("  k3s-vm-pve1 will be created on pve2.", "  k3s-vm-pve1 will be created\n  on pve2."),
        ("  scp ubuntu@pve1:/etc/fstab /etc/hosts .", None),
        ("  # Exclude it from the DHCP range of your router.", None),
        ("  K3S_SERVER_ARGS='--disable traefik --disable servicelb'", None),
        ("", None),
    ],
)
def test_sentences_are_wrapped_but_not_lines_that_can_be_pasted(text: str, wrapped: str | None) -> None:
    assert wrap_text(text, 30) == (wrapped or text)


@pytest.mark.parametrize("label", ["Kept", "Not included"])
def test_long_topic_continues_in_its_column(label):
    lines = wrap_text(format_topic(label, "a word " * 5 + "more"), 40).splitlines()

    assert lines == [f"{label:<14}a word a word a word a", " " * 14 + "word a word more"]

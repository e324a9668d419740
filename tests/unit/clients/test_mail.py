"""What the mail server gets, and how its failures are told."""

import email
import email.policy
import os
from types import SimpleNamespace

import pytest

from homelab.clients import mail
from pvelab.workstation.account import add_program, make_account


@pytest.fixture(autouse=True)
def _account(tmp_path, monkeypatch):
    monkeypatch.setenv("PATH", make_account(tmp_path)["PATH"])
    monkeypatch.setattr(mail, "SENDMAIL", str(tmp_path / "missing"))
    monkeypatch.setattr(mail, "QUEUE", str(tmp_path / "missing"))


@pytest.mark.parametrize("text", ["plain", "Küche 🏠", "=?utf-8?q?a=0ABcc:_me@example.org?=", "long " * 40 + "end"])
def test_text_arrives_unchanged_and_adds_no_header(tmp_path, text):
    body = f"Bcc: {text}\n.\nend\n"
    assert mail.send_to_root(text, body) == ""

    got = email.message_from_bytes((tmp_path / "mail").read_bytes(), policy=email.policy.default)
    assert (got["To"], got["Bcc"], got["Subject"], got.get_content()) == ("root", None, text, f"{body}\n")


@pytest.mark.parametrize(
    ("script", "why"),
    [("echo 'fatal: no queue' >&2; exit 75", "fatal: no queue"), ("exit 1", "sendmail ended with code 1")],
)
def test_refusal_is_returned(tmp_path, script, why):
    add_program(tmp_path, "sendmail", script)

    assert mail.send_to_root("a", "b") == why


def test_hanging_sendmail_is_given_up(tmp_path, monkeypatch):
    add_program(tmp_path, "sendmail", "exec sleep 600")
    monkeypatch.setattr(mail, "TIMEOUT_S", 0)

    assert mail.send_to_root("a", "b") == "sendmail did not finish within 0s"


def test_missing_sendmail_is_named(tmp_path, monkeypatch):
    monkeypatch.setenv("PATH", str(tmp_path))

    assert mail.send_to_root("a", "b") == "sendmail cannot be started: No such file or directory"


@pytest.mark.parametrize(
    ("free_blocks", "flags", "has_forwarder", "program"),
    [
        (10**6, 0, True, "sendmail"),
        (0, 0, True, "proxmox-mail-forward"),
        (10**6, os.ST_RDONLY, True, "proxmox-mail-forward"),
        (0, 0, False, "sendmail"),
    ],
    ids=["room", "full", "read-only", "full-without-proxmox"],
)
def test_mail_goes_straight_to_proxmox_if_postfix_cannot_queue_it(
    tmp_path, monkeypatch, free_blocks, flags, has_forwarder, program
):
    for name in ("sendmail", *["proxmox-mail-forward"] * has_forwarder):
        add_program(tmp_path, name, "grep -q 'Subject: a' && exit 9")
    monkeypatch.setattr(mail, "FORWARDER_PATH", os.environ["PATH"].partition(":")[0])
    monkeypatch.setattr(os, "statvfs", lambda _: SimpleNamespace(f_bavail=free_blocks, f_frsize=4096, f_flag=flags))

    assert mail.send_to_root("a", "b") == f"{program} ended with code 9"

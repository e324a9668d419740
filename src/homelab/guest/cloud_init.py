"""Waits for a VM's cloud-init, reads what it reports, and has it keep the SSH host keys."""

from __future__ import annotations

import hashlib
import re
from collections.abc import Mapping
from contextlib import suppress
from typing import Any

from homelab.clients.ssh.files import Sudo, Target, put_file
from homelab.clients.ssh.host_keys import ChangedHostKey
from homelab.clients.ssh.shell import Shell
from homelab.errors import HomelabError, NodeFailed, Problem, TimedOut
from homelab.guest.login import CONNECTION_ERRORS
from homelab.runtime import safe_json
from homelab.runtime.clock import Clock, Wait, wait_for

CLOUD_INIT_TIMEOUT_S = 900
FINAL_STATES = frozenset({"done", "error", "disabled", "degraded done"})
IGNORED_KINDS = frozenset({"DEPRECATED"})
"""Kinds of recoverable errors. Proxmox itself writes `user: ubuntu`, which cloud-init reports as deprecated."""
PACKAGE_ERROR = re.compile(r"\('package[-_]update[-_]upgrade[-_]install'")
"""An error of cloud-init's package upgrade, which the VM can do without. Source: modules of cloud-init."""
NOT_INSTALLED = 127
MAX_TEXT_CHARS = 300


def wait_for_cloud_init(name: str, shell: Shell, clock: Clock) -> Problem | None:
    """Wait until cloud-init has finished. Returns errors that leave the VM usable, None if there are none.

    Raises NodeFailed if cloud-init failed, TimedOut if it does not finish.
    """
    login = shell.machine.login
    cure = f"look at it: {login} 'cloud-init status --long'; when it is fixed: {login} 'sudo reboot', then run again"

    def look() -> tuple[int, str]:
        try:
            return _cloud_init_status(shell)
        except ChangedHostKey:
            raise
        except CONNECTION_ERRORS as error:
            return -1, str(error)

    try:
        exit_code, text = wait_for(
            look,
            lambda seen: seen[0] == NOT_INSTALLED or cloud_init_state(seen[1]) in FINAL_STATES,
            Wait(f"VM {name}: cloud-init does not end", CLOUD_INIT_TIMEOUT_S, clock, cure),
            describe=lambda seen: cloud_init_progress(seen[1]),
        )
    except TimedOut as error:
        raise TimedOut(error.what, f"{error.why}; its log ends with: {_log_end(shell)}", error.cure) from error
    errors = cloud_init_errors(text)
    if exit_code == 1 and not has_failed_only_packages(text):
        why = "; ".join(filter(None, (errors, f"its log ends with: {_log_end(shell)}")))
        raise NodeFailed(f"VM {name}: cloud-init failed", why, cure)
    if exit_code in (1, 2) and errors:
        return Problem(f"VM {name}: cloud-init reported errors, and went on", errors, cure)
    return None


def keep_host_keys(shell: Shell) -> None:
    """Have cloud-init never make new SSH host keys, as far as that can be done.

    Proxmox gives it the DNS servers of the node. When those change, cloud-init takes the VM for a new one.
    """
    content = b"ssh_deletekeys: false\n"
    path = "/etc/cloud/cloud.cfg.d/99-homelab.cfg"
    with suppress(HomelabError):
        put_file(Sudo(shell), Target(path, hashlib.sha256(content).hexdigest(), "0644", 30), content)


def _cloud_init_status(shell: Shell) -> tuple[int, str]:
    """Exit code and output of `cloud-init status`: JSON, or plain text from releases without `--format`."""
    result = shell.run(["cloud-init", "status", "--format", "json"], timeout_s=60)
    if result.exit_code != NOT_INSTALLED and not cloud_init_state(result.stdout):
        result = shell.run(["cloud-init", "status"], timeout_s=60)
    return result.exit_code, result.stdout


def _log_end(shell: Shell) -> str:
    """The last lines of cloud-init's output log, joined with |."""
    with suppress(*CONNECTION_ERRORS):
        if log := shell.run(["tail", "-n", "5", "/var/log/cloud-init-output.log"]).stdout.strip():
            return " | ".join(line.strip() for line in log.splitlines())
    return "no log"


def cloud_init_state(text: str) -> str:
    """The status, from JSON or (cloud-init before 23.1) from `status: ...`; empty if there is none."""
    if status := _document(text).get("status"):
        return str(status)
    plain = re.search(r"^status:\s*(.+?)\s*$", text, re.MULTILINE)
    return plain[1] if plain else ""


def cloud_init_progress(text: str) -> str:
    """The status, with the current stage in brackets if it is known."""
    document = _document(text)
    return f"{document.get('status')} ({document.get('detail')})" if document.get("detail") else in_one_line(text)


def has_failed_only_packages(text: str) -> bool:
    """Was the package upgrade the only step that failed?"""
    errors = _texts(_document(text).get("errors"))
    return bool(errors) and all(PACKAGE_ERROR.match(error) for error in errors)


def cloud_init_errors(text: str) -> str:
    """Errors, then recoverable errors without deprecations; empty if there are none."""
    document = _document(text)
    by_kind = document.get("recoverable_errors")
    kinds = by_kind.items() if isinstance(by_kind, Mapping) else ()
    recoverable = [one for kind, found in kinds if kind not in IGNORED_KINDS for one in _texts(found)]
    return in_one_line("; ".join(dict.fromkeys([*_texts(document.get("errors")), *recoverable])))


def in_one_line(text: str) -> str:
    """The text without line breaks, cut after MAX_TEXT_CHARS."""
    line = " ".join(text.split())
    return line if len(line) <= MAX_TEXT_CHARS else f"{line[:MAX_TEXT_CHARS]} ..."


def _texts(found: object) -> list[str]:
    return [str(one) for one in found] if isinstance(found, list) else []


def _document(text: str) -> Mapping[str, Any]:
    """The JSON object in `text`; empty if it is none, as with the plain text of older releases."""
    try:
        document = safe_json.read(text)
    except ValueError:
        return {}
    return document if isinstance(document, Mapping) else {}

"""Waits for a VM's cloud-init, parses its status, and keeps it from resetting the OS later."""

import hashlib
import re
from collections.abc import Mapping
from contextlib import suppress
from typing import Any

from homelab.clients.ssh import checked
from homelab.clients.ssh.files import FileTarget, SudoRunner, put_file
from homelab.clients.ssh.host_keys import ChangedHostKey
from homelab.clients.ssh.shell import Shell
from homelab.errors import LOG_ENDS, NodeFailed, Problem, TimedOut, join_hints, run_hint
from homelab.guest.access.login import CONNECTION_ERRORS
from homelab.guest.files import read_file
from homelab.runtime import safe_json
from homelab.runtime.clock import Backoff, Clock, Wait, wait_for

CONFIG_FILE = "/etc/cloud/cloud.cfg.d/99-homelab.cfg"
CLOUD_INIT_TIMEOUT_S = 900
PACE = Backoff(first_s=1, longest_s=1)
"""k3s starts as soon as this wait ends. Faster polls would slow the boot, because each one starts Python in the VM."""
FINAL_STATES = frozenset({"done", "error", "disabled", "degraded done"})
IGNORED_KINDS = frozenset({"DEPRECATED"})
"""The kinds of recoverable errors to ignore. Proxmox writes `user: ubuntu`, which cloud-init calls deprecated."""
PACKAGE_ERROR = re.compile(r"\('package[-_]update[-_]upgrade[-_]install'")
"""Matches a failed package upgrade, which leaves the VM usable. Source: cloud-init's modules."""
COMMAND_NOT_FOUND = 127
MAX_TEXT_CHARS = 300


def wait_for_cloud_init(name: str, shell: Shell, clock: Clock) -> Problem | None:
    """Wait until cloud-init has finished. Return any errors that leave the VM usable, or None.

    Raises NodeFailed if cloud-init failed, and TimedOut if it does not finish.
    """
    ssh_command = shell.machine.ssh_command
    cure = join_hints(
        run_hint("To see the details, run:", f"{ssh_command} 'cloud-init status --long'"),
        run_hint("After you have fixed the problem, reboot the VM and run again:", f"{ssh_command} 'sudo reboot'"),
    )

    def poll() -> tuple[int, str]:
        """Return the exit code and the output, or -1 and the error while the VM does not answer."""
        try:
            return _read_status(shell)
        except ChangedHostKey:
            raise
        except CONNECTION_ERRORS as error:
            return -1, str(error)

    try:
        exit_code, text = wait_for(
            poll,
            lambda status: status[0] == COMMAND_NOT_FOUND or parse_status(status[1]) in FINAL_STATES,
            Wait(
                f"VM {name}: cloud-init did not finish",
                CLOUD_INIT_TIMEOUT_S,
                clock,
                cure,
                PACE,
                "waiting for cloud-init",
            ),
            describe=lambda status: describe_progress(status[1]),
        )
    except TimedOut as error:
        raise TimedOut(error.what, f"{error.why}; {LOG_ENDS}{_read_log_tail(shell)}", error.cure) from error

    # cloud-init exits with 1 after a failure, and with 2 after recoverable errors.
    errors = describe_errors(text)
    if exit_code == 1 and not has_failed_only_packages(text):
        why = "; ".join(filter(None, (errors, f"{LOG_ENDS}{_read_log_tail(shell)}")))
        raise NodeFailed(f"VM {name}: cloud-init failed", why, cure)
    if exit_code in (1, 2) and errors:
        return Problem(f"VM {name}: cloud-init finished with errors", errors, cure)
    return None


def keep_os_settings(shell: Shell) -> bool:
    """Configure cloud-init not to set up the OS again when the VM gets a new instance ID.

    Return False if the password cannot be protected, because that would override another file's `bootcmd`.
    Raises Failed.
    """
    root = SudoRunner(shell)
    search = ["grep", "-rls", "--include=*.cfg", "^bootcmd:", "/etc/cloud"]
    found = checked.query(root, search, accept=checked.exit_codes(1, 2))
    if found.exit_code == 2:  # the machine has no cloud-init
        return True
    may_set_bootcmd = set(found.stdout.splitlines()) <= {CONFIG_FILE}

    text = read_file("homelab-cloud-init.cfg")
    content = (text if may_set_bootcmd else text.partition("bootcmd:")[0]).encode()
    put_file(root, FileTarget(CONFIG_FILE, hashlib.sha256(content).hexdigest(), "0644", 30), content)
    return may_set_bootcmd


def _read_status(shell: Shell) -> tuple[int, str]:
    """Return the exit code and output of `cloud-init status`: JSON, or plain text on releases without `--format`."""
    result = shell.run(["cloud-init", "status", "--format", "json"], timeout_s=60)
    if result.exit_code != COMMAND_NOT_FOUND and not parse_status(result.stdout):
        result = shell.run(["cloud-init", "status"], timeout_s=60)
    return result.exit_code, result.stdout


def _read_log_tail(shell: Shell) -> str:
    """Return the last lines of cloud-init's output log, joined with `|`."""
    with suppress(*CONNECTION_ERRORS):
        if log := shell.run(["tail", "-n", "5", "/var/log/cloud-init-output.log"]).stdout.strip():
            return " | ".join(line.strip() for line in log.splitlines())
    return "no log"


def parse_status(text: str) -> str:
    """Return the status from JSON output or, before cloud-init 23.1, from `status: ...`. Return "" if there is none."""
    if status := _parse_json_object(text).get("status"):
        return str(status)
    plain = re.search(r"^status:\s*(.+?)\s*$", text, re.MULTILINE)
    return plain[1] if plain else ""


def describe_progress(text: str) -> str:
    """Return the status, followed by the current stage in parentheses if it is known."""
    document = _parse_json_object(text)
    return f"{document.get('status')} ({document.get('detail')})" if document.get("detail") else to_single_line(text)


def has_failed_only_packages(text: str) -> bool:
    """Check whether the package upgrade was the only step that failed."""
    errors = _as_strings(_parse_json_object(text).get("errors"))
    return bool(errors) and all(PACKAGE_ERROR.match(error) for error in errors)


def describe_errors(text: str) -> str:
    """Return the errors and then the recoverable errors, except deprecations, as one line. It may be empty."""
    document = _parse_json_object(text)
    by_kind = document.get("recoverable_errors")
    kinds = by_kind.items() if isinstance(by_kind, Mapping) else ()
    recoverable = [error for kind, errors in kinds if kind not in IGNORED_KINDS for error in _as_strings(errors)]
    return to_single_line("; ".join(dict.fromkeys([*_as_strings(document.get("errors")), *recoverable])))


def to_single_line(text: str) -> str:
    """Return the text without line breaks, truncated to MAX_TEXT_CHARS."""
    line = " ".join(text.split())
    return line if len(line) <= MAX_TEXT_CHARS else f"{line[:MAX_TEXT_CHARS]} ..."


def _as_strings(value: object) -> list[str]:
    return [str(item) for item in value] if isinstance(value, list) else []


def _parse_json_object(text: str) -> Mapping[str, Any]:
    """Return the JSON object in `text`, or an empty mapping for anything else, such as older releases' plain text."""
    try:
        document = safe_json.read(text)
    except ValueError:
        return {}
    return document if isinstance(document, Mapping) else {}

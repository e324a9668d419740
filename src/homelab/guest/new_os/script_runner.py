"""Runs setup scripts in a VM.

A script runs in a transient systemd unit. It therefore survives a lost connection and a killed run, and the unit's
fixed name keeps a second copy from starting. The script's directory records its output and exit code.
"""

import logging
import re
from collections import deque
from collections.abc import Callable
from contextlib import suppress

from homelab.clients.ssh import checked
from homelab.clients.ssh.files import SudoRunner, get_text, put_private_file, put_short_files
from homelab.clients.ssh.shell import Shell
from homelab.config.files import format_for_shell
from homelab.config.setup_scripts import SKIP_OPTION, SetupScript
from homelab.errors import ChangedIdentity, NodeFailed, Undecided, join_hints
from homelab.guest.access.login import CONNECTION_ERRORS
from homelab.report import Report
from homelab.runtime.clock import Backoff, Clock, happens_within

logger = logging.getLogger(__name__)

UNIT = "homelab-setup"
SCRIPTS_DIR = "/var/lib/homelab/setup"
TIME_LIMIT_S = 1800
GRACE_S = 60
"""How long after its time limit a script that ignores SIGTERM is stopped through systemd."""
STOP_TIMEOUT_S = 120
TIMED_OUT = "124"
"""The exit code of `timeout`."""
POLL_PACE = Backoff(first_s=0.25, longest_s=5)

ENVIRONMENT = "HOME=/root DEBIAN_FRONTEND=noninteractive NEEDRESTART_SUSPEND=1"
"""Without NEEDRESTART_SUSPEND, an apt-get in the script could restart the script's own unit."""
APT_CONFIG = 'DPkg::Lock::Timeout "600";\n'
"""Ubuntu installs updates soon after the first boot, so apt-get has to wait for the lock."""
WRAPPER = """cd /root
env {environment} APT_CONFIG={dir}/apt.conf timeout {limit_s} {command} </dev/null >{dir}/output.log 2>&1
echo $? >{dir}/exit-code.new
rm -f {dir}/script
sync -f {dir}
mv {dir}/exit-code.new {dir}/exit-code
"""
"""The script is deleted after it has run, because it may contain secrets."""

TAIL_LINES = 10
TAIL_CHARS = 800
MAX_LINE_BYTES = 4096
TERMINAL_CODES = re.compile(r"\x1b\[[0-?]*[ -/]*[@-~]|[\x00-\x08\x0a-\x1f\x7f-\x9f]")


class ScriptOutput:
    """Logs a script's output line by line as it arrives, and keeps the last lines for an error message."""

    def __init__(self, vm_name: str) -> None:
        self.size_bytes = 0
        self._vm_name = vm_name
        self._partial_line = b""
        self._last_lines: deque[str] = deque(maxlen=TAIL_LINES)

    def add(self, data: bytes) -> None:
        self.size_bytes += len(data)
        *lines, self._partial_line = re.split(rb"[\r\n]", self._partial_line + data)
        for line in lines:
            self._log(line)
        if len(self._partial_line) > MAX_LINE_BYTES:
            self.flush()

    def flush(self) -> None:
        """Log a last line that has no line ending."""
        self._log(self._partial_line)
        self._partial_line = b""

    def describe_end(self) -> str:
        """Return the end of the output as a clause for a one-line message."""
        text = " | ".join(self._last_lines)
        if len(text) > TAIL_CHARS:
            text = f"...{text[-TAIL_CHARS:]}"
        return f"its output ends with: {text}" if text else "it printed nothing"

    def _log(self, line: bytes) -> None:
        if text := TERMINAL_CODES.sub("", line.decode(errors="replace")).strip():
            logger.debug("%s: setup script: %s", self._vm_name, text)
            self._last_lines.append(text)


class ScriptRunner:
    """Runs scripts in one VM, one at a time.

    A script may print secrets that homelab cannot recognize. Its output always goes to the log, but an error quotes it
    only if the report stays on this machine.
    """

    def __init__(self, shell: Shell, vm_name: str, clock: Clock, report: Report) -> None:
        self._shell = shell
        self._root = SudoRunner(shell)
        self._vm_name = vm_name
        self._clock = clock
        self._progress = report.progress
        self._may_quote_output = report.stays_on_this_machine

    def wait_for_earlier_script(self) -> None:
        """Wait for a script that an interrupted run started, and stop it at the time limit. Raises Failed."""
        if not self._has_ended():
            self._progress("waiting for the setup script that an earlier run started")
            self._wait(lambda: None)

    def stop(self) -> None:
        """Stop a running script with all of its processes. Raises Failed."""
        self._root.run(["systemctl", "stop", UNIT], timeout_s=STOP_TIMEOUT_S)

    def run(self, script: SetupScript) -> None:
        """Run the script unless it has already succeeded on this OS. Raises NodeFailed if it fails."""
        directory = f"{SCRIPTS_DIR}/{script.digest}"
        if self._exit_code(directory) == "0":
            return

        path = format_for_shell(script.source.path)
        self._progress(f"running the setup script {path}")
        self._start(script, directory)
        output = ScriptOutput(self._vm_name)
        has_ended = self._wait(lambda: self._read_output(directory, output))
        output.flush()

        exit_code = self._exit_code(directory) if has_ended else TIMED_OUT
        if exit_code != "0":
            cure = join_hints(
                "Fix the script, then run again. Add -v to see all of its output.",
                f"To continue without the script, add {SKIP_OPTION}.",
            )
            why = output.describe_end() if self._may_quote_output else "its output is in the log of this run"
            raise NodeFailed(f"the setup script {path} {_describe_failure(exit_code)}", why, cure)

    def _start(self, script: SetupScript, directory: str) -> None:
        path = f"{directory}/script"
        command = path if script.content.startswith(b"#!") else f"bash {path}"
        wrapper = WRAPPER.format(environment=ENVIRONMENT, dir=directory, limit_s=TIME_LIMIT_S, command=command)
        error = checked.node_failed("cannot start the setup script", "Run again.")

        checked.output(self._root, ["rm", "-rf", directory], error)
        put_private_file(self._root, path, script.content)
        checked.output(self._root, ["chmod", "700", path], error)
        put_short_files(self._root, {f"{directory}/run.sh": wrapper, f"{directory}/apt.conf": APT_CONFIG})

        with suppress(Undecided):  # the script may have cut the connection, and its exit code shows whether it ran
            checked.output(
                self._root, ["systemd-run", f"--unit={UNIT}", "--collect", "sh", f"{directory}/run.sh"], error
            )

    def _wait(self, read_output: Callable[[], None]) -> bool:
        """Wait until the unit has ended. Return False if it had to be stopped at the time limit."""

        def poll() -> bool:
            try:
                has_ended = self._has_ended()
                read_output()
            except ChangedIdentity:
                raise
            except CONNECTION_ERRORS as error:  # the script may be restarting sshd or the network
                logger.debug("%s: %s", self._vm_name, error)
                return False
            return has_ended

        if happens_within(TIME_LIMIT_S + GRACE_S, poll, self._clock, POLL_PACE):
            return True
        with suppress(*CONNECTION_ERRORS):
            self.stop()
        return False

    def _has_ended(self) -> bool:
        return self._root.run(["systemctl", "is-active", UNIT]).stdout.strip() in ("inactive", "failed")

    def _read_output(self, directory: str, output: ScriptOutput) -> None:
        command = ["sudo", "-n", "tail", "-c", f"+{output.size_bytes + 1}", f"{directory}/output.log"]
        self._shell.stream(command, output.add)

    def _exit_code(self, directory: str) -> str:
        """Return the script's exit code, or "" if it has not run to its end."""
        return (get_text(self._shell, f"{directory}/exit-code") or "").strip()


def _describe_failure(exit_code: str) -> str:
    if exit_code == TIMED_OUT:
        return f"timed out (the limit is {TIME_LIMIT_S // 60} minutes)"
    if not exit_code:
        return "was killed, or rebooted the VM"
    return f"failed with exit code {exit_code}"

"""Says how to read the log of k3s in a VM. Pure."""

import shlex

from homelab.errors import READ_LOG, run_hint
from homelab.runtime.invocation import command


def suggest_log(name: str, unit: str) -> str:
    return run_hint(f"{READ_LOG}, run:", command("ssh", name, shlex.quote(f"sudo journalctl -u {unit} -n 200")))

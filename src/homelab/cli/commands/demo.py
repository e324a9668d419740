"""`demo [NAME]`: plays a scenario in an emulated Proxmox VE cluster, using the package pvelab."""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Sequence

from homelab.runtime import invocation
from homelab.runtime.clock import Clock, ended_like_ctrl_c

KILLED_BY_SIGNAL = 128


def main(words: Sequence[str], *, clock: Clock | None = None, prog: str) -> int:  # noqa: ARG001
    """Run the demo in a process with the same Python and module path; returns its exit code. `clock` is not used."""
    command = [sys.executable, "-P", "-m", "pvelab.demo", "--typed-as", prog, *words]
    environment = {**os.environ, "PYTHONPATH": os.pathsep.join(sys.path), invocation.TYPED_AS: invocation.as_called()}
    with ended_like_ctrl_c(), subprocess.Popen(command, env=environment) as demo:
        while True:
            try:
                code = demo.wait()
            except KeyboardInterrupt:
                demo.terminate()  # harmless if the terminal sent Ctrl-C to the demo as well
            else:
                return code if code >= 0 else KILLED_BY_SIGNAL - code

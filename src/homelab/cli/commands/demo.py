"""`demo [NAME]`: plays a scenario in an emulated Proxmox VE cluster, using the package pvelab."""

import argparse
import os
import subprocess
import sys

from homelab.cli.common import App
from homelab.cli.options import CommandParser
from homelab.runtime import invocation
from homelab.runtime.clock import handle_termination_signals

KILLED_BY_SIGNAL = 128
"""A shell reports this plus the number of the signal, whereas subprocess returns the negative number."""


def add_arguments(parser: CommandParser) -> None:
    """Pass all arguments on unparsed, including --help, because pvelab has its own parser."""
    parser.parse_argv = lambda words: parser.parse_args([], argparse.Namespace(prog=parser.prog, words=words))


def run(args: argparse.Namespace, app: App) -> int:  # noqa: ARG001
    """Run the demo in a process with the same Python and module path, and return its exit code."""
    command = [sys.executable, "-P", "-m", "pvelab.demo", "--typed-as", args.prog, *args.words]
    environment = {
        **os.environ,
        "PYTHONPATH": os.pathsep.join(sys.path),
        invocation.TYPED_AS: invocation.program_command(),
    }
    with handle_termination_signals(), subprocess.Popen(command, env=environment) as demo:
        while True:
            try:
                code = demo.wait()
            except KeyboardInterrupt:
                demo.terminate()  # harmless if the terminal sent Ctrl-C to the demo as well
            else:
                return code if code >= 0 else KILLED_BY_SIGNAL - code

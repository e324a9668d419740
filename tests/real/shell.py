"""`python -m real.shell [--pve 8] LINE...`: boot one real guest with a data disk, and type the lines in it as root."""

from __future__ import annotations

import argparse
import sys
import tempfile
from pathlib import Path

from pvelab.lab import LabSpec
from real.disk_names import RELEASES
from real.lab import RealLab
from real.lines import fresh_vm, typed


def main() -> int:
    """The exit code is that of the last line."""
    parser = argparse.ArgumentParser("scripts/real-guests shell")
    parser.add_argument("--pve", choices=RELEASES, default="9", help="whose names the disks have")
    parser.add_argument("lines", nargs="+", metavar="LINE")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as folder, RealLab(LabSpec(), Path(folder)) as lab:
        fresh_vm(lab, options.pve)
        for line in options.lines:
            answer = typed(lab, line)
            sys.stdout.write(f"$ {line}\n{answer.out}{answer.err}")
            sys.stdout.write(f"exit code {answer.exit_code}\n" if answer.exit_code else "")
    return answer.exit_code


if __name__ == "__main__":
    sys.exit(main())

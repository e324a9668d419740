"""Lets this machine play the Proxmox host, and the VM, of `restore-volume`. Each command runs for real.

Only the programs that need Proxmox or systemd are stand-ins. For their `vma`, an archive is the bare drive.
"""

import os
import shlex
import subprocess
import sys

from homelab.clients.proxmox import unpack_unit
from homelab.clients.ssh.shell import CommandResult

SCRIPT = unpack_unit.read_script()
STAND_INS = {
    "python3": f'exec {shlex.quote(sys.executable)} "$@"',
    "systemctl": "exit 5",  # no unit is loaded
    "sudo": 'shift; exec "$@"',
    # Like a unit, it ends all processes with the main one.
    "systemd-run": """
        while test "$1" != bash; do shift; done
        RUNTIME_DIRECTORY=$(mktemp -d) && export RUNTIME_DIRECTORY
        set -m
        "${@//\\$\\$/\\$}" <&0 &
        set +m
        wait $!
        code=$?
        kill -- -$! 2>/dev/null
        rm -r "$RUNTIME_DIRECTORY"
        exit $code""",
    "pvesm": """
        test "$1" = path && echo "$STORAGE/${2#*:backup/}" && exit
        test -z "$PVESM_FAILS" || exit 255
        echo 'Name Type Status Total (KiB) Used (KiB) Available (KiB) %'
        echo "$3 dir active 900 800 $(df --output=avail "$STORAGE" | tail -n 1) 88.89%" """,
    "vma": """
        sleep "${VMA_TAKES_S:-0}"
        map=$(cat "$6")
        dd of="${map#format=raw:0:$4=}" bs=64K iflag=fullblock conv=sparse,notrunc status=none &&
            echo 'progress 100% (read 2147483648 bytes, duration 0 sec)'""",
    "pbs-restore": """
        echo "progress 1% (read 20971520 bytes)" >&2
        echo "$PBS_PASSWORD ${PBS_FINGERPRINT-none} $*" >&2
        exit "${PBS_EXIT_CODE:-0}" """,
}


def write_stand_ins(folder, *, without=()):
    """Create the programs in a new folder, and return a PATH that begins with it."""
    folder.mkdir()
    for name in STAND_INS.keys() - set(without):
        (folder / name).write_text(f"#!/bin/bash\n{STAND_INS[name]}\n")
        (folder / name).chmod(0o755)
    return f"{folder}:{os.environ['PATH']}:/usr/sbin"


class ThisMachine:
    """Takes the place of an SSH connection. `folder` is the storage."""

    where = ssh_command = "this machine"

    def __init__(self, folder):
        self.variables = {"PATH": write_stand_ins(folder / "bin"), "STORAGE": str(folder), "LC_ALL": "C.UTF-8"}

    def run(self, command, *, stdin=None, timeout_s=300):
        source = {"input": stdin or b""} if isinstance(stdin, bytes | None) else {"stdin": stdin}
        done = subprocess.run(
            command, capture_output=True, env=self.variables, timeout=timeout_s, check=False, **source
        )
        texts = (done.stdout.decode(errors="replace"), done.stderr.decode(errors="replace"))
        return CommandResult(done.returncode, *texts, done.stdout)

    def stream(self, command, on_stdout, *, stdin=None, timeout_s=300):
        result = self.run(command, stdin=stdin, timeout_s=timeout_s)
        on_stdout(result.raw_stdout)
        return result

    def unpack(self, image, size_bytes, backup, *server, reserve_kib=1):
        arguments = [str(image), str(size_bytes), "local", str(reserve_kib), "scsi20", backup, *server]
        return self.run(unpack_unit.format_command(arguments), stdin=SCRIPT)

"""Applies homelab's cloud-init file, whose lists of modules and `bootcmd` decide what a new instance repeats.

The emulator's shell has no loops or variables, so the real one runs it, on a copy of /var/lib/cloud. No other
`bootcmd` is run, because it would be meant for the guest and act on this machine.
"""

from __future__ import annotations

import shutil
import subprocess
import tempfile
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import yaml

from pvelab.shell.files import FileSystem

CLOUD = "/var/lib/cloud"
SETTINGS = "/etc/cloud/cloud.cfg.d"
HOMELAB_FILE = "99-homelab.cfg"
PROGRAMS = ("cp", "grep", "touch")
"""The only programs that the script finds."""


def is_module_listed(files: FileSystem, module: str) -> bool:
    """Return whether cloud-init has this module in its lists, which homelab's file may replace with shorter ones."""
    path = f"{SETTINGS}/{HOMELAB_FILE}"
    settings = yaml.safe_load(files.read(path)) if files.is_file(path) else {}
    lists = [modules for key, modules in settings.items() if key.endswith("_modules")]
    return not lists or any(module in modules for modules in lists)


def run_bootcmd(files: FileSystem, instance_id: str, config: Mapping[str, Any]) -> bool:
    """Run the script, unless a later file or the drive's `config` replaces it. Return False if it fails."""
    names = [name for name in files.names(SETTINGS) if name.endswith(".cfg")]
    with_bootcmd = [name for name in names if b"\nbootcmd:" in b"\n" + files.read(f"{SETTINGS}/{name}")]
    if "bootcmd" in config or max(with_bootcmd, default="") != HOMELAB_FILE:
        return True
    script = "\n".join(yaml.safe_load(files.read(f"{SETTINGS}/{HOMELAB_FILE}"))["bootcmd"])

    with tempfile.TemporaryDirectory() as folder:
        copy = Path(folder)
        for path in filter(files.is_file, files.below(f"{CLOUD}/instances")):
            file = copy / Path(path).relative_to(CLOUD)
            file.parent.mkdir(parents=True, exist_ok=True)
            file.write_bytes(files.read(path))
        (copy / "instances" / instance_id / "sem").mkdir(exist_ok=True)
        (copy / "instance").symlink_to(f"instances/{instance_id}")
        for program in PROGRAMS:
            (copy / program).symlink_to(shutil.which(program, path="/usr/bin:/bin") or program)

        before = set(copy.glob("instances/**/*"))
        argv = ["/bin/sh", "-c", script.replace(CLOUD, ".")]
        result = subprocess.run(argv, cwd=copy, env={"PATH": folder}, capture_output=True, check=False)
        for file in sorted(set(copy.glob("instances/**/*")) - before):
            files.provide(f"{CLOUD}/{file.relative_to(copy)}", file.read_bytes())
    return result.returncode == 0 and not result.stderr

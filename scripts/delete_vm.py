#!/usr/bin/env python3
"""Delete one VM, so that the next run creates it again. Usage: delete_vm.py <node-name> <vmid>."""

import sys

import own_python


def main() -> int:
    """Returns the exit code."""
    own_python.restart_in_venv()
    from homelab.cli import process

    process.set_up()
    from homelab.cli import app

    return app.main(["delete-vm", *sys.argv[1:]], prog="scripts/delete_vm.py")


if __name__ == "__main__":
    raise SystemExit(main())

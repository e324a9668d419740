"""homelab with the lab's clock, in a process of its own. The arguments are FOLDER [--installed-as SCRIPT] ARGUMENTS.

With a script, it is the schedule that `schedule --on` has installed beside that script.
"""

import os
import sys
from pathlib import Path

from homelab.cli import app, process
from pvelab.demo.fast_clock import TERMINAL_PAUSE_S, TICK_S, FastClock


def run_installed(script: Path, argv: list[str], clock: FastClock) -> int:
    """Run homelab as the launcher on a host does, and return the exit code."""
    from homelab.cli.commands.schedule import agent  # no other command needs these, and they take long to load
    from homelab.operations.remote_schedule import launcher

    os.environ.update(launcher.list_variables(script.absolute().parent, script.suffix))
    return agent.main(argv, clock)


if __name__ == "__main__":
    process.set_up()
    folder, *argv = sys.argv[1:]
    clock = FastClock(Path(folder), TERMINAL_PAUSE_S if sys.stdin.isatty() else TICK_S)
    if argv[:1] == ["--installed-as"]:
        process.exit_now(run_installed(Path(argv[1]), argv[2:], clock))
    process.exit_now(app.main(argv, clock=clock))

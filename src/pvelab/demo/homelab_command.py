"""The `homelab` command of the demo's shell. It runs in a process of its own, with the lab's clock."""

import sys
from pathlib import Path

from homelab.cli import app, process
from pvelab.demo.fast_clock import TERMINAL_PAUSE_S, TICK_S, FastClock

if __name__ == "__main__":
    process.set_up()
    folder, *argv = sys.argv[1:]
    clock = FastClock(Path(folder), TERMINAL_PAUSE_S if sys.stdin.isatty() else TICK_S)
    process.exit_now(app.main(argv, clock=clock))

"""The faults that can be injected into a running emulator. `table.py` lists them by name."""

"""The states in which the emulator can start. `table.py` lists them by name."""

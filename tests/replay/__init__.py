"""Recorded questions put to the emulator, and its answers compared with the recorded ones."""

"""Replays recorded requests against the emulator, and compares the responses."""

"""Demo scenarios, which run real homelab commands against the emulator."""

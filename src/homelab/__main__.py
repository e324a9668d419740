"""`python -m homelab`: the same as the command `homelab`."""

from homelab.cli.app import start

if __name__ == "__main__":
    start()

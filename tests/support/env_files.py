"""Loads a minimal `.env` with additional lines."""

from pathlib import Path

from homelab.config import load
from homelab.model.settings import Config, Via

MINIMAL = "API_TOKEN=root@pam!homelab=0123-4567\nNODE_1=pve\nSTORAGE_1=local\n"


def load_lines(directory: Path, lines: str, **environment: str) -> Config:
    path = directory / ".env"
    path.touch(0o600)
    path.write_text(f"{MINIMAL}{lines}\n", encoding="utf-8")
    return load(path, Via.AUTO, environment)

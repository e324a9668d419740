"""The directories that scripts/real-k3s provides."""

from __future__ import annotations

import os
from pathlib import Path

IS_ENABLED = "REAL_K3S_RUN" in os.environ
RUN_DIR = Path(os.environ.get("REAL_K3S_RUN", ""))
RELEASES_DIR = RUN_DIR / "releases"
"""A link to the user's directory."""
LAYER_DIR = RUN_DIR / "layer"
LAB_DIR = RUN_DIR / "lab"
ENV_FILE = RUN_DIR / ".env"
DOWNTIME_REPORT = RUN_DIR / "downtime.txt"
CONTROL_SOCKET = RUN_DIR / "control"

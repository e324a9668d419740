"""A computer that has never seen the cluster."""

import shutil
from pathlib import Path

from pvelab.lab import Lab
from support.scenarios.harness import Homelab


def without_guest_keys(lab: Lab, home: Path) -> dict[str, str | None]:
    """Return the settings of a computer that knows the host keys of the Proxmox hosts only, and has no kubeconfig."""
    lines = Path(lab.env["SSH_KNOWN_HOSTS"]).read_text().splitlines(keepends=True)
    known_hosts = home / "hosts-only"
    known_hosts.write_text("".join(line for line in lines if lab.network.guest_prefix not in line))
    return {"SSH_KNOWN_HOSTS": str(known_hosts), "KUBECONFIG": None}


def forget_everything(homelab: Homelab) -> None:
    """Delete the journal, the stored host keys and all other state."""
    shutil.rmtree(homelab.home / "state", ignore_errors=True)

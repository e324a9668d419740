"""Records the host paths that pods have mounted writable, for a rebuild during which the cluster cannot be asked.

homelab installs this program in each VM, where it runs as root. It needs only the standard library of Python 3.10.
A path stays on the list for as long as it exists, since its pod may be an idle job, or stopped for a shutdown.
"""

from __future__ import annotations

import json
import os
from typing import Any

CONTAINERS = "/run/k3s/containerd/io.containerd.runtime.v2.task/k8s.io"
POD_MOUNTS_FILE = "/var/lib/homelab/data/belongings/pod-mounts.json"
OF_KUBERNETES = ("/var/lib/kubelet/", "/var/lib/rancher/", "/run/")
"""Every container has mounts of its own below these, such as its hosts file."""


def read_json(path: str, default: Any) -> Any:
    """Return the default for a file that is missing or incomplete, as when its container has just ended."""
    try:
        with open(path, "rb") as file:
            return json.loads(file.read())
    except (FileNotFoundError, ValueError):
        return default


def main() -> None:
    paths = set(read_json(POD_MOUNTS_FILE, []))
    for container in os.listdir(CONTAINERS) if os.path.isdir(CONTAINERS) else ():
        for mount in read_json(f"{CONTAINERS}/{container}/config.json", {}).get("mounts", ()):
            is_writable = mount.get("type") == "bind" and "ro" not in mount.get("options", ())
            if is_writable and not mount["source"].startswith(OF_KUBERNETES):
                paths.add(mount["source"])
    with open(f"{POD_MOUNTS_FILE}.new", "w") as file:
        file.write(json.dumps(sorted(filter(os.path.exists, paths))))
    os.replace(f"{POD_MOUNTS_FILE}.new", POD_MOUNTS_FILE)


if __name__ == "__main__":
    main()

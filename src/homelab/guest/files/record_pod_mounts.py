"""Records the host paths that pods have mounted, for a rebuild during which the cluster cannot be asked.

homelab installs this program in each VM, where it runs as root. It needs only the standard library of Python 3.10.
A path stays on its list, since its pod may be an idle job, or stopped for a shutdown. A writable one goes once it no
longer exists. The read-only ones are not accessed, because they are often on a share, which may be down.
"""

from __future__ import annotations

import json
import os
import re
from collections.abc import Iterable
from typing import Any

CONTAINERS = "/run/k3s/containerd/io.containerd.runtime.v2.task/k8s.io"
POD_MOUNTS_FILE = "/var/lib/homelab/data/belongings/pod-mounts.json"
READ_ONLY_FILE = "/var/lib/homelab/data/belongings/read-only-mounts.json"
OF_KUBERNETES = ("/var/lib/kubelet/", "/var/lib/rancher/", "/run/")
"""Every container has mounts of its own below these, such as its hosts file."""


def read_json(path: str, default: Any) -> Any:
    """Return the default for a file that is missing or incomplete, as when its container has just ended."""
    try:
        with open(path, "rb") as file:
            return json.loads(file.read())
    except (FileNotFoundError, ValueError):
        return default


def bind_mount_sources(mountinfo: str) -> dict[str, str]:
    """Return, for each mount of a directory on the OS disk, the path of that directory.

    The kubelet mounts a `local` volume or a `subPath` below its own directory, and gives the container that mount.
    """
    rows = [line.split(" ") for line in mountinfo.splitlines()]
    os_devices = {row[2] for row in rows if row[4] == "/"}
    return {unescape(row[4]): unescape(row[3]) for row in rows if row[2] in os_devices and row[4] != "/"}


def unescape(field: str) -> str:
    return re.sub(r"\\([0-7]{3})", lambda octal: chr(int(octal[1], 8)), field)


def read_mountinfo() -> str:
    try:
        with open("/proc/self/mountinfo", "rb") as file:
            return os.fsdecode(file.read())
    except FileNotFoundError:
        return ""


def write_paths(path: str, host_paths: Iterable[str]) -> None:
    with open(f"{path}.new", "w") as file:
        file.write(json.dumps(sorted(host_paths)))
    os.replace(f"{path}.new", path)


def main() -> None:
    writable = set(read_json(POD_MOUNTS_FILE, []))
    read_only = set(read_json(READ_ONLY_FILE, []))
    sources = bind_mount_sources(read_mountinfo())
    for container in os.listdir(CONTAINERS) if os.path.isdir(CONTAINERS) else ():
        for mount in read_json(f"{CONTAINERS}/{container}/config.json", {}).get("mounts", ()):
            source = sources.get(mount["source"], mount["source"]) if mount.get("type") == "bind" else ""
            if source and not source.startswith(OF_KUBERNETES):
                (read_only if "ro" in mount.get("options", ()) else writable).add(source)
    write_paths(READ_ONLY_FILE, read_only)
    write_paths(POD_MOUNTS_FILE, filter(os.path.exists, writable))


if __name__ == "__main__":
    main()

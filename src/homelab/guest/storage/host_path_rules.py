"""Decides from its name alone whether a host path can hold workload data. Pure functions.

Workload data is a directory that a workload or volume mounts writable, that no package owns, and that holds no files of
a package or of k3s. Only the VM's disk can settle that (see path_inspection.py). The lists here exist so that the host
paths of ordinary cluster add-ons never make it necessary to read the disk of a stopped VM. Keep them narrow: an entry
that is too broad hides user data.
"""

import posixpath
import re
from collections.abc import Iterable

from homelab.guest.files.scan_os_disk import PLUGIN_DIRECTORIES
from homelab.guest.storage.paths import is_below

SYSTEM_TREES = (
    # The kernel, runtime state and logs
    *("/boot", "/dev", "/proc", "/sys", "/run", "/var/run", "/var/lock", "/tmp", "/var/log", "/lost+found", "/snap"),
    *("/usr/lib/modules", "/usr/lib/firmware"),
    # Container runtimes, the kubelet and CNI plugins
    *("/var/lib/containerd", "/var/lib/docker/containers", "/var/lib/kubelet"),
    *PLUGIN_DIRECTORIES,
    # OS configuration that pods often share with their host
    *("/etc/ssl/certs", "/usr/share/zoneinfo", "/etc/iscsi", "/var/lib/iscsi", "/var/lib/dbus"),
)
"""Nothing at or below these paths is workload data."""
SYSTEM_ENTRIES = frozenset(
    {"/home", "/root", "/usr/bin", "/usr/sbin", "/usr/lib", "/usr/lib64", "/usr/share", "/usr/src", "/var/lib/docker"}
    | {"/etc/localtime", "/etc/timezone", "/etc/machine-id", "/etc/os-release", "/etc/hosts", "/etc/resolv.conf"}
)
"""These paths are not workload data, but a directory below one of them can be."""
K3S_PATHS = (
    *("/etc/rancher", "/etc/systemd/system", "/usr/local/bin/k3s", "/var/lib/homelab"),
    *("/var/lib/rancher/k3s/agent", "/var/lib/rancher/k3s/data", "/var/lib/rancher/k3s/server"),
)
"""Files of k3s and homelab. The directories above them, such as /, /etc and /var/lib, are not workload data either."""
SSH_DIRECTORY = re.compile(r"(/root|/home/[^/]+)/\.ssh(/.*)?")
MERGED_INTO_USR = ("/bin", "/sbin", "/lib", "/lib32", "/lib64", "/libx32")
LINE_BREAK_OR_CONTROL = re.compile("[\x00-\x1f\x7f-\x9f\u2028\u2029]")


def canonicalize(path: str) -> str:
    """Return the normalized absolute path, with /lib, /bin and the like resolved to their place in /usr."""
    path = posixpath.normpath("/" + path.lstrip("/"))
    return f"/usr{path}" if is_below(path, MERGED_INTO_USR) else path


def is_system_path(path: str) -> bool:
    """Tell whether a canonical path is never workload data, whatever is on the disk."""
    if path in SYSTEM_ENTRIES or SSH_DIRECTORY.fullmatch(path) or is_below(path, (*SYSTEM_TREES, *K3S_PATHS)):
        return True
    return any(is_below(k3s_path, [path]) for k3s_path in K3S_PATHS)


def can_move(path: str) -> bool:
    """Tell whether a directory at this canonical path can be mounted from the data disk.

    A whole home directory cannot, because it would hide the SSH keys of a new OS.
    """
    return not (is_system_path(path) or posixpath.dirname(path) == "/home" or LINE_BREAK_OR_CONTROL.search(path))


def select_outermost(paths: Iterable[str]) -> tuple[str, ...]:
    """Return the paths that are not below another one, sorted."""
    unique = set(paths)
    return tuple(sorted(path for path in unique if not is_below(path, unique - {path})))

"""Recognizes known errors in the log of a k3s service that fails to join, and gives their causes and cures."""

from __future__ import annotations

import re
from dataclasses import dataclass

from homelab.errors import Problem
from homelab.runtime.invocation import command

RECENT_LINES = 30
"""Only this many lines at the end of a log count as current, unless k3s is in a crash loop."""
RESTARTS = re.compile(r"restart counter is at (\d+)")
"""What systemd logs before it restarts k3s, 5 s after the exit."""
SETTLED = re.compile(r"^(?:Started|Stopped) k3s(?:-agent)?\..*$", re.MULTILINE)
"""What systemd logs once k3s is up or was stopped on purpose."""
REJOINS = "tombstone file has been detected, removing"
"""What a server logs when it rejoins after being removed from etcd. Errors before this line are obsolete."""
CRASH_LOOP_RESTARTS = 3
"""After this many restarts, k3s is considered to be in a crash loop."""
HARMLESS = ("panic: unreachable", "panic: context canceled", "Shutdown request received: context canceled")
"""Exit messages of a server that lost leadership, as on a busy host, or that was stopped while starting."""
SYSTEMD_LINE = re.compile(
    r"-- |k3s(-agent)?\.service: |(Started|Starting|Stopped|Stopping|Failed to start) k3s(-agent)?\."
)
FATAL = ("level=fatal", 'level=error msg="Shutdown request received')
"""How k3s logs the reason for its exit. From 1.33.6 and 1.34.2 on it also uses the second form, with exit code 0."""
PANIC = ("panic: ", "fatal error: ", "SIGILL")
MESSAGE = re.compile(r'msg="((?:[^"\\]|\\.)*)"')


@dataclass(frozen=True, slots=True)
class KnownError:
    """An error that is recognized by any of its `texts` in the log."""

    texts: tuple[str, ...]
    cause: str
    cure: str
    is_temporary: bool = False
    """The error may resolve on its own."""
    lasts_s: float = 20
    """An error that is not temporary is final once k3s has logged it for this long, across several starts."""
    is_crash: bool = False
    """The error counts only if k3s exits on every start. The log line is then reported as the reason."""
    is_renewable: bool = False
    """A restart with a new token fixes it. Certificates are valid for a year and are renewed when k3s starts."""
    depends_on_os: bool = False
    """The cause is in the OS, not in the cluster or its data, so a rollback can fix it."""

    def problem(self, name: str, line: str) -> Problem:
        """Build the problem to report for the machine `name`. `line` is the log line that matched."""
        cure = self.cure.format(name=name, replace=command(f"--replace {name}"))
        return Problem(self.cause, extract_message(line) if self.is_crash else "", cure)


EXPIRED = "a certificate has expired, or the clocks differ"
NODE_PASSWORD_REJECTED = KnownError(
    ("Node password rejected",),
    "the cluster still holds the password of an earlier machine of this name",
    "on a server: sudo k3s kubectl -n kube-system delete secret {name}.node-password.k3s, then run again",
    is_renewable=True,
)
"""Also occurs for a VM's own Node after a snapshot rollback. The secret must be deleted before a restart."""
KNOWN_ERRORS = (
    NODE_PASSWORD_REJECTED,
    KnownError(
        ("duplicate node name found",),
        "etcd still has a member of an earlier machine of this name",
        "kubectl get nodes shows whether that machine is there; only if it is gone for good, on a server: sudo k3s "
        "kubectl delete node {name}; then run again",
    ),
    KnownError(
        ("token CA hash does not match",),
        "the token and the server belong to different clusters",
        "check K3S_EXISTING_NODE_IP",
    ),
    KnownError(
        ("etcd disabled", "server-bootstrap: 400"),
        "the cluster has no etcd of its own, and takes agents only",
        "set K3S_ROLE_n=agent; a cluster on SQLite, and no other, can be converted to etcd (cluster-init)",
    ),
    KnownError(
        ("preparing server: forbidden", "server-bootstrap: 403"),
        "the token is one of agents, and it was to become a server",
        "on the server: sudo ls -l /var/lib/rancher/k3s/server/node-token; it has to lead to the file token beside it",
    ),
    KnownError(
        ("not authorized", "401 Unauthorized"),
        "the server refuses the token",
        "on the server: sudo cat /var/lib/rancher/k3s/server/node-token; was it rotated? then run again",
        is_renewable=True,
    ),
    KnownError(
        ("critical configuration",),
        "this server's settings differ from those of the others",
        "compare /etc/rancher/k3s/config.yaml and the unit's flags on all servers",
    ),
    KnownError(
        ("bootstrap data already found and encrypted with different token",),
        "the token is not the one the cluster was made with",
        "use the cluster's own server token on every server",
        is_renewable=True,
    ),
    KnownError(
        ("tocommit(",),
        "its etcd data is older than the cluster's, as after a restored backup",
        "on another server: sudo k3s kubectl delete node {name}; then run again, and it joins anew with its volumes",
    ),
    KnownError(
        ("no space left on device",),
        "its disk is full",
        "in the VM: df -h / /var/lib/rancher; to give it more, on its node: qm disk resize VMID DISK +50G, where DISK "
        "is scsi0, or for /var/lib/rancher the one with serial=homelab-data; then reboot the VM",
    ),
    KnownError(
        ("failed to find memory cgroup",),
        "its kernel runs without the memory cgroup",
        "in the VM: cat /proc/cmdline; boot without cgroup_disable=memory",
        depends_on_os=True,
    ),
    KnownError(
        ("containerd exited",),
        "containerd ends whenever k3s starts it",
        "in the VM: sudo tail /var/lib/rancher/k3s/agent/containerd/containerd.log",
        is_temporary=True,
        depends_on_os=True,
    ),
    KnownError(
        ("has been permanently removed", "has been removed from the cluster", "etcdserver: server stopped"),
        "etcd has taken it out of the cluster, and k3s has not been started again since",
        "run again; or in the VM: sudo systemctl restart k3s. It joins again with its volumes",
    ),
    KnownError(
        ("not a member of the etcd cluster",),
        "its address is not the one under which it joined etcd",
        "give it that address again by a reservation in DHCP, or make it anew: {replace}",
        is_temporary=True,
    ),
    KnownError(
        ("must share the same IP version",),
        "the cluster has IPv4 and IPv6, and the VM only one of them",
        "set CLOUD_IP_CONFIG_n=ip=dhcp,ip6=auto (or your ip= and gw=), and make the VM anew: {replace}",
        depends_on_os=True,
    ),
    KnownError(
        ("no default routes found",),
        "the VM has no default route",
        "check DHCP; or set CLOUD_IP_CONFIG_n with gw=, and make the VM anew: {replace}",
        depends_on_os=True,
    ),
    KnownError(
        ("failed to find interface with specified node ip",),
        "the VM does not have the address that k3s is configured with as node-ip",
        "give the VM that address again, or correct node-ip in /etc/rancher/k3s/config.yaml and restart k3s",
        depends_on_os=True,
    ),
    KnownError(
        ("certificate has expired or is not yet valid",),
        EXPIRED,
        "check the time on the VM and the server; on the server: sudo systemctl restart k3s, which renews its own",
        is_renewable=True,
    ),
    KnownError(
        ("Unauthorized", "asked for the client to provide credentials"),
        EXPIRED,
        "in the VM: sudo systemctl restart k3s-agent (on a server: k3s), which renews its certificates",
        is_temporary=True,
        is_renewable=True,
    ),
    KnownError(
        ("x509: certificate is valid for",),
        "the server's certificate does not name the address at which it is reached",
        "on every server: add that address to tls-san in /etc/rancher/k3s/config.yaml and restart k3s; "
        "or name a server by an address of its own in K3S_EXISTING_NODE_IP",
    ),
    KnownError(
        ("incompatible down-level server",),
        "its k3s is newer than that of a server",
        "set K3S_VERSION to the version of the oldest server (kubectl get nodes) or remove it, then make the VM anew",
    ),
    KnownError(
        ("nodes is forbidden", "open /run/flannel/subnet.env"),
        "its k3s is too old for the servers, so that it gets no network",
        "set K3S_VERSION to the version of the servers (kubectl get nodes) or remove it, then make the VM anew",
        is_temporary=True,
    ),
    KnownError(
        ("labels specified with --node-labels",),
        "it is given a label that no Node may give itself",
        "take it out of node-label in /etc/rancher/k3s/config.yaml; then: kubectl label node {name} KEY=VALUE",
    ),
    KnownError(
        ("too many learner members",),
        "another server is still joining",
        "wait five minutes and run again; kubectl get nodes shows which one",
        is_temporary=True,
    ),
    KnownError(
        ("etcdserver: unhealthy cluster",),
        "etcd takes no new server while one of its members is down",
        "on a server: curl -sk https://127.0.0.1:6443/db/info lists them; bring that server back; only if it is gone "
        "for good: sudo k3s kubectl delete node with its name",
        is_temporary=True,
    ),
    KnownError(
        ("local etcd status for learner management",),
        "the VM and etcd on the other servers do not reach one another",
        "open ports 2379 and 2380 between the servers, in both directions (Proxmox firewall, ufw)",
        is_temporary=True,
    ),
    KnownError(
        ("503 Service Unavailable",),
        "the server it asked has no working datastore: etcd has lost its quorum, or that server is just starting",
        "kubectl get nodes; bring the other servers back, then run again",
        is_temporary=True,
    ),
    KnownError(
        ('/cacerts\\": dial tcp: lookup',),
        "the VM cannot look up the server's name",
        "give K3S_EXISTING_NODE_IP as an address, or set CLOUD_NAMESERVER and make the VM anew",
        is_temporary=True,
    ),
    KnownError(
        ("failed to get CA certs",),
        "the VM cannot reach the server on port 6443",
        "check the bridge in NETWORK_IFACES_n, and firewalls between the VM and K3S_EXISTING_NODE_IP",
        is_temporary=True,
    ),
    KnownError(
        PANIC,
        "k3s crashes at every start",
        "check the VM's memory, its disk and VM_CPU_TYPE; in the VM: journalctl -u k3s -u k3s-agent",
        lasts_s=0,
        is_crash=True,
    ),
    KnownError(
        FATAL,
        "k3s ends at every start",
        "in the VM: journalctl -u k3s -u k3s-agent -n 100",
        lasts_s=60,
        is_crash=True,
    ),
)
"""If a line matches several errors, the first one wins."""


def diagnose(name: str, journal: str) -> Problem | None:
    """Return the latest known error in the log as a problem of this machine, or None if there is none."""
    latest = find_latest_error(journal)
    if latest is None:
        return None
    error, line = latest
    return error.problem(name, line)


def find_latest_error(journal: str) -> tuple[KnownError, str] | None:
    """Return the latest known error in the log, together with its line."""
    journal = journal.rpartition(REJOINS)[2]
    since_settled = SETTLED.split(journal)[-1]
    is_crash_loop = any(int(count) >= CRASH_LOOP_RESTARTS for count in RESTARTS.findall(since_settled))
    errors = [error for error in KNOWN_ERRORS if is_crash_loop or not error.is_crash]
    lines = since_settled.splitlines() if is_crash_loop else journal.splitlines()[-RECENT_LINES:]
    for line in reversed(lines):
        if any(text in line for text in HARMLESS):
            continue
        for error in errors:
            if any(text in line for text in error.texts):
                return error, line
    return None


def match_error(line: str) -> KnownError | None:
    """Return the known error that a line of the log shows."""
    return next((error for error in KNOWN_ERRORS if any(text in line for text in error.texts)), None)


def is_exit(line: str) -> bool:
    """Return whether a line of the log gives the reason why k3s exits."""
    return any(text in line for text in (*FATAL, *PANIC, "containerd exited"))


def last_log_line(journal: str) -> str:
    """Return the last line that k3s itself logged, ignoring systemd's lines, or "" if there is none."""
    lines = [line.strip() for line in journal.splitlines() if line.strip() and not SYSTEMD_LINE.match(line)]
    return lines[-1][-300:] if lines else ""


def last_message_before_restart(journal: str) -> str:
    """Return the last message of k3s before systemd first restarted it, or "" if there was no restart."""
    before, *restarts = RESTARTS.split(journal, maxsplit=1)
    return (extract_message(last_log_line(before)) or "nothing") if restarts else ""


def extract_message(line: str) -> str:
    """Return the message of a log line, without its time and level."""
    match = MESSAGE.search(line)
    return (match[1].replace('\\"', '"') if match else line.strip())[:300]

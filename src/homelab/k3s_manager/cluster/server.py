"""Runs commands on one k3s server."""

from __future__ import annotations

import re
import threading
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from homelab.clients.proxmox.client import Proxmox
from homelab.clients.ssh.files import get_text
from homelab.clients.ssh.shell import Result, Shell, run_all
from homelab.errors import Misunderstood, NodeFailed, Refused
from homelab.guest.fstab import DATA, FSTAB
from homelab.k3s_manager.cluster import ca, k3s_config
from homelab.k3s_manager.cluster.parsers import (
    LOOK,
    Document,
    EtcdMember,
    parse_items,
    parse_members,
    parse_nodes,
    with_roles,
    without_role,
)
from homelab.model import K3sNode
from homelab.model.settings import Secret
from homelab.report.redact import without_tokens
from homelab.runtime.invocation import command
from homelab.state.vm_notes import read_stamp

# --- running commands -------------------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class GuestByAgent:
    """Runs commands in a VM through its guest agent, as root and one at a time."""

    pve: Proxmox
    node: str
    vmid: int
    _lock: threading.Lock = field(default_factory=threading.Lock, compare=False)

    @property
    def where(self) -> str:
        return f"VM {self.vmid} on {self.node} (by its guest agent)"

    @property
    def login(self) -> str:
        return f"{self.pve.login(self.node)} qm guest exec {self.vmid} --"

    def run(self, command: Sequence[str], *, timeout_s: float = 30) -> Result:
        """Sets HOME, which kubectl needs and the agent's environment lacks."""
        with self._lock:
            return self.pve.agent_exec(self.node, self.vmid, ["env", "HOME=/root", *command], timeout_s=timeout_s)


# --- the server -------------------------------------------------------------------------------------------------------


KUBECONFIG = "/etc/rancher/k3s/k3s.yaml"
REGISTRIES = "/etc/rancher/k3s/registries.yaml"
API = "https://127.0.0.1:6443"
PLACES = "env PATH=/usr/local/bin:/opt/bin:/usr/bin:/bin:/run/current-system/sw/bin"
K3S = ("sudo", "-n", *PLACES.split(), "k3s")
"""On Red Hat's systems and their relatives sudo does not look in /usr/local/bin."""
SUDO_PASSWORD = re.compile(r"sudo: (a password|a terminal|interactive authentication) is required")
"""The last wording is that of sudo from Ubuntu 25.10 on."""
SUDO_MISSING = re.compile(r"sudo: (command )?not found")
NOT_RUNNING = re.compile(r"connection to the server \S+ was refused|Failed to connect to 127\.0\.0\.1")
NO_QUORUM = re.compile(
    r"\(ServiceUnavailable\)|\(Timeout\)|etcdserver: |context deadline exceeded|Client\.Timeout exceeded"
)
STARTING = "apiserver not ready"
"""What k3s answers from when it listens until its Kubernetes API is up."""
AROUND_ERROR = re.compile(r"^Error from server( \(\w+\))?: | - did you specify the right host or port\?$")
"""What kubectl adds to an error."""
NO_KUBECONFIG = "localhost:8080"
"""kubectl tries this address if there is no kubeconfig, as on an agent."""
LOGIN_EXPIRED = re.compile("must be logged in|asked for the client to provide credentials|certificate has expired")


def curl(path: str) -> list[str]:
    """The command that requests a path of the k3s API on the server itself."""
    return ["curl", "-sSfk", "--noproxy", "127.0.0.1", "--max-time", "10", f"{API}{path}"]


def kubectl(*words: str) -> list[str]:
    """The kubectl command, as administrator and with a timeout for each request."""
    return [*K3S, "kubectl", *words, "--request-timeout=10s"]


CACERTS = curl("/cacerts")
NODES = kubectl("get", "nodes", "-o", "json")
UID = kubectl("get", "namespace", "kube-system", "-o", "jsonpath={.metadata.uid}")


class Answer(NamedTuple):
    """The state that a server reports. `uid` is that of the namespace kube-system; empty if it was not read."""

    host_name: str
    authority_pem: str
    nodes: tuple[K3sNode, ...]
    uid: str = ""


class K3sServer(NamedTuple):
    """One server of the cluster. `address` is where other machines reach it."""

    remote: Shell | GuestByAgent
    address: str

    @property
    def where(self) -> str:
        return self.remote.where

    def look(self) -> Answer:
        """Read host name, CA, Nodes and uid. Raises HomelabError if one of the last three is missing.

        Source: GET /cacerts, which needs no authentication; kubectl get nodes -o json.
        """
        host_name, cacerts = run_all(self.remote, [["hostname"], CACERTS])
        if cacerts.exit_code:  # without its data, kubectl would unpack k3s on the system disk
            self._check_data_disk()
        nodes, uid = run_all(self.remote, [NODES, UID])
        listed = self._nodes_in(self._checked(NODES, nodes))
        uid_text = self._checked(UID, uid).stdout.strip()
        return Answer(host_name.stdout.strip(), self._checked_ca(cacerts.stdout), listed, uid_text)

    def objects(self, kind: str, *options: str) -> list[Document]:
        """All objects of a kind, or of several that are joined by commas. Raises HomelabError."""
        return parse_items(self.kubectl("get", kind, *options, "-o", "json").raw_stdout, self.where)

    def nodes(self) -> tuple[K3sNode, ...]:
        """All Node objects. Source: kubectl get nodes -o json."""
        return self._nodes_in(self.run(NODES))

    def _nodes_in(self, listed: Result) -> tuple[K3sNode, ...]:
        """Asks etcd about Nodes that are too new to show their role."""
        nodes = parse_nodes(listed.raw_stdout, self.where)
        if not without_role(nodes):
            return nodes
        try:
            return with_roles(nodes, self.etcd_members())
        except (Refused, Misunderstood):
            return with_roles(nodes, None)

    def version(self) -> str:
        """The release that is installed. Source: `k3s version v1.33.5+k3s1 (...)`."""
        return self.run([*K3S, "--version"]).stdout.split()[2]

    def uid(self) -> str:
        """The cluster's uid, which stays the same when its CA is rotated: that of the namespace kube-system."""
        return self.run(UID).stdout.strip()

    def authority_pem(self) -> str:
        """The cluster's CA certificates. Source: GET /cacerts, which needs no authentication."""
        return self._checked_ca(self.run(CACERTS).stdout)

    def _checked_ca(self, authority_pem: str) -> str:
        """Raises Misunderstood if the text has no certificate: the server could then belong to any cluster."""
        if not ca.fingerprints(authority_pem):
            raise Misunderstood(
                f"{self.where}: the k3s server shows no CA",
                f"{API}/cacerts gives no certificate there, so its cluster is unknown",
                f"look at it: {self.remote.login} 'curl -sk {API}/cacerts'; is curl there, is k3s active, and does it "
                "listen on 6443 (https-listen-port)?",
            )
        return authority_pem

    def settings(self) -> dict[str, object]:
        """All settings of the server: from its config files, the flags in the unit and its environment."""
        return k3s_config.read_settings(self.unit(), self.file, self.names_in, self.where)

    def unit(self) -> str:
        """The systemd unit with its drop-ins; empty if there is none."""
        unit = self.remote.run(["systemctl", "cat", "k3s"])
        return unit.stdout if unit.exit_code == 0 else ""

    def names_in(self, folder: str) -> list[str]:
        """The names in a folder; empty if it does not exist. Raises Refused if it cannot be read."""
        listed = self.attempt(["sudo", "-n", "ls", folder])
        if listed.exit_code and "No such file" not in listed.stderr:
            raise Refused(f"{self.where}: {folder} cannot be read", last_line(listed.stderr), status=listed.exit_code)
        return listed.stdout.split()

    def file(self, path: str) -> str | None:
        """The file's text; None if it does not exist. Raises Refused if it cannot be read."""
        return get_text(self.remote, path)

    def last_report(self, node: str) -> float | None:
        """When the Node's machine last reported, in Unix seconds by its own clock; None if unknown.

        Source: the Lease that its kubelet renews every 10 s, such as 2026-09-26T08:30:00.123456Z.
        """
        lease = ["lease", node, "-n", "kube-node-lease", "--ignore-not-found"]
        renewed = self.kubectl("get", *lease, "-o", "jsonpath={.spec.renewTime}").stdout
        return read_stamp(f"{renewed[:19]}Z")

    def etcd_members(self) -> tuple[EtcdMember, ...]:
        """All members of etcd. Source: GET /db/info on the server itself.

        If etcd does not answer within 2 s, older releases of k3s name that server alone, without an ID.
        """
        listed = self.run(["sudo", "-n", *curl("/db/info")])
        members = parse_members(listed.raw_stdout, self.where)
        if len(members) == 1 and not members[0].has_id:
            raise Refused(f"{self.where}: the members of etcd cannot be listed", "etcd does not answer k3s", status=1)
        return members

    def time_s(self) -> float:
        """The server's time in Unix seconds. Raises ValueError if `date` prints no number."""
        return float(self.run(["date", "+%s"]).stdout)

    def delete_node(self, name: str, timeout_s: int = 120) -> None:
        """Delete the Node. For a server, k3s removes the etcd member first."""
        self.kubectl("delete", "node", name, "--ignore-not-found", f"--timeout={timeout_s}s", timeout_s=timeout_s + 15)

    def delete_password(self, name: str) -> None:
        """Delete the node-password secret, with which k3s would reject a new machine of this name."""
        self.kubectl("-n", "kube-system", "delete", "secret", f"{name}.node-password.k3s".lower(), "--ignore-not-found")

    def kubeconfig(self) -> Secret:
        """The administrator's kubeconfig, with 127.0.0.1 as the server. Raises Refused if it cannot be read."""
        result = self.attempt(["sudo", "-n", "cat", KUBECONFIG])
        if result.exit_code:
            why = f"{self.where}: {last_line(result.stderr)}"
            cure = f"look at it: {self.remote.login} 'sudo ls -l {KUBECONFIG}'; does k3s write it elsewhere?"
            raise Refused("the kubeconfig of the k3s cluster cannot be read", why, cure, status=result.exit_code)
        return Secret(result.stdout)

    def _check_sudo(self, stderr: str) -> None:
        """Raise NodeFailed if a command failed because sudo asks for a password, or is not there."""
        if SUDO_MISSING.search(stderr):
            raise NodeFailed("the k3s server cannot be asked", f"{self.where} has no sudo", "apt install sudo, there")
        if SUDO_PASSWORD.search(stderr):
            raise NodeFailed(
                "the k3s server cannot be asked",
                f"{self.where}: sudo wants a password",
                f"allow it on the server K3S_EXISTING_NODE_IP: {allowing_sudo(self.where)}",
            )

    def label_node(self, name: str, labels: Sequence[str]) -> None:
        """Set labels (key=value) on a Node, replacing earlier values."""
        self.kubectl("label", "node", name, *labels, "--overwrite")

    def kubectl(self, *words: str, timeout_s: float = 30) -> Result:
        """Run kubectl. Raises Refused if it fails."""
        return self.run(kubectl(*words), timeout_s=timeout_s)

    def run(self, command: Sequence[str], timeout_s: float = 30) -> Result:
        """Run a command. Raises Refused, with what it says, if it fails."""
        return self._checked(command, self.remote.run(command, timeout_s=timeout_s))

    def attempt(self, command: Sequence[str], timeout_s: float = 30) -> Result:
        """Run a command that may fail. Raises NodeFailed if sudo does not let it begin."""
        result = self.remote.run(command, timeout_s=timeout_s)
        self._check_sudo(result.stderr)
        return result

    def _checked(self, words: Sequence[str], result: Result) -> Result:
        self._check_sudo(result.stderr)
        if result.exit_code:
            said = (result.stderr or result.stdout).strip()
            why = without_tokens(AROUND_ERROR.sub("", last_line(said))) if said else f"exit code {result.exit_code}"
            cure = self._cure(" ".join(words), result.stderr)
            if NO_KUBECONFIG in said or words == CACERTS:
                self._check_data_disk()
            raise Refused(f"k3s on {self.where} failed", why, cure, status=result.exit_code)
        return result

    def _check_data_disk(self) -> None:
        """Raise Refused in a VM that has its k3s on a data disk, and does not find that."""
        place = f" {DATA} "
        fstab, mounted = run_all(self.remote, [["sudo", "-n", "cat", FSTAB], ["cat", "/proc/mounts"]])
        if place in fstab.stdout and mounted.exit_code == 0 and place not in mounted.stdout:
            cure = f"this mounts it and starts k3s, or says what is wrong with the disk: {command()}"
            raise Refused(f"k3s on {self.where} does not run", "its data disk is not mounted", cure, status=1)

    def _cure(self, line: str, message: str) -> str:
        """What to do about a command that failed with this message."""
        if LOGIN_EXPIRED.search(message):
            return "its certificates last a year; to renew them, on every server: sudo systemctl restart k3s"
        if "etcdserver: server stopped" in message:
            return (
                "etcd has taken this server out: set K3S_EXISTING_NODE_IP to another one; for this one to join again, "
                f"its /etc/rancher/k3s/config.yaml needs server: https://OTHER:6443, then: {self.remote.login} "
                "'sudo systemctl restart k3s'"
            )
        if STARTING in message:
            return (
                "k3s is still starting: run again in a minute; if it stays so, start the other k3s servers, and read "
                f"its log: {self.remote.login} 'sudo journalctl -u k3s -n 50'"
            )
        if NO_QUORUM.search(message):
            others = "start the other k3s servers, without which etcd may have no quorum"
            return f"{others}; if all run: journalctl -u k3s there"
        if NO_KUBECONFIG in message:
            return (
                "set K3S_EXISTING_NODE_IP to a k3s server (control-plane in kubectl get nodes), not to an agent; "
                f"if that machine is one, k3s has to write its kubeconfig to {KUBECONFIG} (write-kubeconfig)"
            )
        if NOT_RUNNING.search(message):
            return f"{self.remote.login} 'sudo systemctl start k3s'; if it stops again: journalctl -u k3s there"
        return f"try it by hand: {self.remote.login} '{line}'"


def last_line(text: str) -> str:
    """The last line that is not blank."""
    lines = [line for line in text.strip().splitlines() if line.strip()]
    return lines[-1].strip() if lines else "(no message)"


def parse_version(text: str) -> tuple[int, ...]:
    """`v1.33.4+k3s1` as (1, 33, 4, 1), which can be compared."""
    version, _, build = text.strip().removeprefix("v").partition("+k3s")
    try:
        return (*(int(part) for part in version.partition("-")[0].split(".")), int(build or 0))
    except ValueError as error:
        raise Misunderstood("a k3s version is not understood", repr(text[:80]), LOOK) from error


def allowing_sudo(login: str) -> str:
    """The command that lets the user of `login`, USER@HOST, use sudo without a password there."""
    return f"echo '{login.partition('@')[0]} ALL=(ALL) NOPASSWD:ALL' | sudo tee /etc/sudoers.d/90-homelab"

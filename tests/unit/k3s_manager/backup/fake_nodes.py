"""Fake k3s machines for the tests of backups, restores and rollbacks."""

import hashlib
import json
import posixpath
import shlex
from dataclasses import replace
from types import SimpleNamespace
from unittest.mock import Mock

from homelab.k3s_manager.cluster import ca
from homelab.k3s_manager.cluster.k3s_config import CONFIG_FILE, DEFAULT_DATA_DIR
from homelab.k3s_manager.cluster.server import K3sServer
from homelab.k3s_manager.service.download import BINARY
from homelab.k3s_manager.service.session import NodeSession
from homelab.model import KnownCluster
from homelab.state.journal import Journal
from support.fake_shell import FileShell, done
from unit.builders import agent_node, k3s_node
from unit.contexts import context

RELEASE = "v1.33.4+k3s1"
PEM = "-----BEGIN CERTIFICATE-----\nb3Vycw==\n-----END CERTIFICATE-----\n"
OTHER_PEM = "-----BEGIN CERTIFICATE-----\ndGhlaXJz\n-----END CERTIFICATE-----\n"
CLUSTER = KnownCluster(ca.cluster_ids(PEM), uid="our-uid")
TOKEN = f"K10{CLUSTER.ca_hashes[0]}::server:server-word"
AGENT_TOKEN = f"K10{CLUSTER.ca_hashes[0]}::node:agent-word"
SNAPSHOT = bytes(512) + hashlib.sha256(bytes(512)).digest()
SERVER_DIR = f"{DEFAULT_DATA_DIR}/server"
BOOT_ID = "00000000-0000-0000-0000-00000000b007"
FILE_PROGRAMS = {"cat", "chmod", "cp", "dd", "find", "grep", "ls", "mkdir", "mktemp", "mv", "rm", "sha256sum", "tar"}


def context_with_state(state_dir, pve=None, **changes):
    """Return a context that stores its state, and that always gets the cluster lock."""
    plain = context(pve or Mock(abandoned=set(), listed_vms=()), state_dir=state_dir, **changes)
    return replace(plain, journal=Journal(state_dir / "journal.jsonl", plain.clock), cluster_lock=Mock())


class FakeCluster:
    """What the Kubernetes API of all its machines reports. A Node registers when its k3s starts."""

    def __init__(self, monkeypatch):
        self.nodes = {}
        self.learners = set()
        monkeypatch.setattr(K3sServer, "nodes", lambda _: tuple(self.nodes.values()))
        monkeypatch.setattr(K3sServer, "etcd_members", lambda _: self.list_members())

    def list_members(self):
        return [SimpleNamespace(node=name, is_learner=name in self.learners) for name in self.nodes]

    def add_server(self, name, **changes):
        machine = FakeNode(self, k3s_node(name, **{"boot_id": BOOT_ID, **changes}), "k3s")
        for file, token in (("token", TOKEN), ("node-token", TOKEN), ("agent-token", AGENT_TOKEN)):
            machine.write(f"{SERVER_DIR}/{file}", f"{token}\n")
        return machine

    def add_agent(self, name, **changes):
        return FakeNode(self, agent_node(name, **changes), "k3s-agent")


class FakeNode(FileShell):
    """A machine with k3s, which is stopped. Its files are emulated, and other programs succeed without output.

    `answers` has the result of any command that contains the key.
    """

    def __init__(self, cluster, node, unit):
        super().__init__(self._answer)
        self.cluster = cluster
        self.node = node
        self.units = {unit: "inactive"}
        self.answers = {
            "k3s --version": done(f"k3s version {node.version} (abcdef)\n"),
            "/cacerts": done(PEM),
            "get namespace kube-system": done(CLUSTER.uid),
            "get lease": done("2099-01-01T00:00:00.000000Z"),
            "date +": done("1760000000\n"),
            "random/boot_id": done(BOOT_ID),
            "--cluster-reset": done("restart without --cluster-reset flag now"),
            "ip -j address": done(json.dumps([{"ifname": "eth0", "addr_info": [{"local": node.addresses[0]}]}])),
        }
        self.write(BINARY, "")
        self.write("/proc/mounts", "/dev/sda1 / ext4 rw 0 0\n")
        self.write(CONFIG_FILE, "")
        self.write(f"{DEFAULT_DATA_DIR}/agent/server-ca.crt", PEM)

    def session(self):
        return NodeSession(self.node.name, self, next(iter(self.units)), self.node.system_uuid, self.node.addresses)

    def write(self, path, text):
        self.files.make_folder(posixpath.dirname(path), parents=True)
        self.files.write(path, text.encode())

    def read(self, path):
        return K3sServer.on(self).file(path)

    def has_run(self, words):
        return any(words in line for line in self.commands)

    def stream(self, command, on_stdout, **_):
        on_stdout(self.run(command).raw_stdout)

    def _answer(self, line, _stdin):
        if matching := [answer for words, answer in self.answers.items() if words in line]:
            return matching[-1]
        program, *arguments = shlex.split(line.removeprefix("sudo -n "))
        if program == "systemctl":
            return self._run_systemctl(*arguments)
        return None if program in FILE_PROGRAMS else done()

    def _run_systemctl(self, verb, *arguments):
        if "Id,LoadState,ActiveState" in arguments:
            blocks = (f"Id={unit}.service\nLoadState=loaded\nActiveState={state}" for unit, state in self.units.items())
            return done("\n\n".join(blocks))
        for unit in self.units.keys() & arguments:
            if verb in ("start", "restart"):
                self.units[unit] = "active"
                self.cluster.nodes[self.node.name] = self.node
            elif verb == "stop":
                self.units[unit] = "inactive"
        return done()

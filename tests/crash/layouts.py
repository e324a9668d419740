"""Tries homelab's commands on clusters that other tools built, with an owner who does only what is printed."""

from __future__ import annotations

import re
import shlex
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import NamedTuple
from unittest import mock

import paramiko

from pvelab.lab import Lab, NotSettled, SeedFailed
from support.quick_start import QuickStart
from support.scenarios import releases, world
from support.scenarios.harness import Run
from support.scenarios.one_disk import PHOTO

TOOLS = ("techno-tim", "xanmanning", "k3s-ansible", "k3sup")
SERVER = "kube-1"
SETTLE_S = 300
PRECIOUS = '{"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "precious"}}'
WARNING = re.compile(r"^warning: .*\n(?: .*\n)*", re.MULTILINE)


class Row(NamedTuple):
    """A cluster with one VM on each host. The last VM is an agent."""

    layout: str
    servers: int
    is_from_installer: bool
    has_guest_agent: bool = True

    def __str__(self) -> str:
        kind = "installer" if self.is_from_installer else "clone"
        return f"{self.layout}-{self.servers}-{kind if self.has_guest_agent else 'plain'}"


ROWS = [Row(tool, servers, installer) for tool in TOOLS for servers in (1, 3) for installer in (False, True)]
ROWS.append(Row("k3s-ansible", 3, is_from_installer=False, has_guest_agent=False))


class Kept(NamedTuple):
    """What no command may change about a VM."""

    address: str
    flags: list[list[tuple[str, str]]]
    """The role and flags of each k3s that runs in it. A network card counts by its MAC, whatever the OS calls it."""
    unit_count: int
    photo: str
    runs_kube_vip: bool


class Cell(NamedTuple):
    """The result of one step: `ok`, `cure`, `FAILED`, or the number of requests of an idle run."""

    step: str
    verdict: str
    problem: str = ""


def _read_kept(lab: Lab, name: str) -> Kept:
    guest = lab.guest(name)
    flags = []
    for role, *arguments in guest["k3s"]:
        words = [guest["macs"].get(word, word) for word in arguments]
        flags.append(sorted({("role", role), *zip(words[::2], words[1::2], strict=True)}))

    units = re.findall(r"(?m)^k3s.*\.service$", lab.shell(name, "ls /etc/systemd/system"))
    return Kept(guest["address"], flags, len(units), lab.shell(name, f"cat {PHOTO} || true"), guest["runs_kube_vip"])


class Owner:
    """Has a new cluster of a row, with a volume on the first server and on the agent. A step raises if it fails."""

    def __init__(self, home: QuickStart, row: Row) -> None:
        self.home = home
        self.lab = home.lab
        self.row = row
        self.transcript: list[str] = []
        self._verdict = "ok"

        kind = {"installer": int(row.is_from_installer), "agent": int(row.has_guest_agent)}
        self.lab.reset("template-clones", layout=row.layout, servers=row.servers, **kind)
        self._names = sorted(world.ready_members(self.lab))
        self._agent = self._names[-1]
        self._tried = (self._agent, SERVER)
        self._vmids = {vm["config"]["name"]: vmid for vmid, vm in self.lab.snapshot()["vms"].items()}
        for name in self._tried:
            self.lab.fault("pod-on", node=name, kind="local-path", pod=name)
            self.lab.shell(name, f"mkdir -p {Path(PHOTO).parent}; echo {name} > {PHOTO}; sync")
        self._kept = self._read_vms()
        assert all(kept.unit_count == len(kept.flags) == 1 for kept in self._kept.values()), self._kept
        self._first_disks = self._read_os_disks()

    def play(self, steps: Sequence[str]) -> Iterator[Cell]:
        """Yield the result of each step, until one fails."""
        for step in steps:
            self._verdict = "ok"
            try:
                STEPS[step](self)
                self._check_cluster()
            except (AssertionError, NotSettled, SeedFailed) as error:
                yield Cell(step, "FAILED", str(error))
                return
            yield Cell(step, self._verdict)

    # --- steps ---

    def join(self) -> None:
        """Add one VM with a hand-written `.env`, which names kube-vip's address if there is one."""
        role = "server" if self.row.servers > 1 else "agent"
        other_blocks = {key: None for key in self.lab.env if re.search(r"_[2-9]$", key)}
        self.lab.write_env(self.home.env, **other_blocks, K3S_ROLE_1=role, CLOUD_USER="ops")
        if self._kept[SERVER].runs_kube_vip:
            known_hosts = Path(self.lab.env["SSH_KNOWN_HOSTS"])
            text = known_hosts.read_text()
            known_hosts.write_text(text.replace(self._kept[SERVER].address, self.lab.network.virtual))
            self.home.set(K3S_EXISTING_NODE_IP=self.lab.network.virtual)

        self._run("--yes")

        assert "k3s-vm-pve1" in world.ready_members(self.lab), "the new VM is not Ready"
        assert ("k3s-vm-pve1" in world.servers(self.lab)) == (role == "server"), f"the new VM is no {role}"

    def adopt(self) -> None:
        """Fix a login that init complains of. The other obstacles stay, so that each later step meets them."""
        run = self.home.adopt() if self.row.has_guest_agent else self._adopt_over_ssh()
        self.transcript.append(f"$ homelab init --adopt --yes\n{run.text}")
        for vmid, line in dict(re.findall(r"(?m)^ +ssh \S.* qm set (\d+) (--ciuser \w+)$", run.text)).items():
            self._verdict = "cure"
            self.lab.shell(self.lab.snapshot()["vms"][int(vmid)]["node"], f"qm set {vmid} {line}")
        assert self.home.env.read_text().count("VM_ADOPTED_") == len(self._names), "a VM was not adopted"

    def idle(self) -> None:
        """Count the requests of a scheduled run on pve1, after earlier ones have done the daily work."""
        self._run("schedule", "--on", "pve1", "--yes")
        self.home.tick(4)
        earlier_count = len(self.lab.requests)
        start = paramiko.Transport.start_client

        with mock.patch.object(paramiko.Transport, "start_client", autospec=True, side_effect=start) as logins:
            (run,) = self.home.tick()

        assert run.exit_code == 0, run.text
        assert not logins.called, f"an idle run made {logins.call_count} SSH logins"
        self._verdict = str(len(self.lab.requests) - earlier_count)

    def crash(self) -> None:
        for name in self._tried:
            self._power_off(name)
            self.transcript += [run.text for run in self.home.tick()]
        assert self._read_os_disks() == self._first_disks, "a VM was rebuilt instead of started"

    def backup(self) -> None:
        self.lab.shell(SERVER, f"echo '{PRECIOUS}' | kubectl create -f -")
        self._run("backup")

    def rollback(self) -> None:
        self.lab.shell(SERVER, "kubectl delete configmap precious")
        self._run("restore", "--rollback", "latest", "--yes")
        self.lab.shell(SERVER, "kubectl get configmap precious")

        # The other servers had to join etcd again. They may have gained the flags for that, but have lost none.
        joining = {("--server", f"https://{self._kept[SERVER].address}:6443"), ("--token", "********")}
        now = self._read_vms()
        for name in self._names[1 : self.row.servers]:
            gained = joining.intersection(*now[name].flags)
            self._kept[name] = self._kept[name]._replace(flags=[sorted(gained.union(*self._kept[name].flags))])

    def upgrade(self) -> None:
        self._run("upgrade", "--yes")
        versions = {node["version"] for node in world.k3s(self.lab)["nodes"].values()}
        assert versions == {releases.PATCH}, f"the nodes run {versions}"

    def add_data_disks(self) -> None:
        for name in self._tried:
            self._run("data-disk", name)
            assert " /var/lib/rancher " in self.lab.shell(name, "cat /etc/fstab"), f"{name} does not use its data disk"

    def rebuild(self) -> None:
        for name in self._tried:
            self._rebuild(name)

    def undo(self) -> None:
        for name in self._tried:
            self._run("undo", name, "--yes")
        assert self._read_os_disks() == self._first_disks, "a VM does not have its first OS"

    def rebuild_broken(self) -> None:
        """Rebuild VMs whose OS no longer boots, so that no cure can be applied to it."""
        for name in self._tried:
            self.lab.lasting_fault("broken-system", vm=name)
            self._power_off(name)
            self._rebuild(name)

    def _adopt_over_ssh(self) -> Run:
        """Without guest agents, the owner has logged in to each VM before, and names a server."""
        with Path(self.lab.env["SSH_KNOWN_HOSTS"]).open("a") as file:
            for name, kept in self._kept.items():
                key = self.lab.shell(name, "cat /etc/ssh/ssh_host_ed25519_key.pub").strip()
                file.write(f"[{kept.address}]:{self.lab.env['VM_SSH_PORT']} {key}\n")
        return self.home.adopt(K3S_EXISTING_NODE_IP=self._kept[SERVER].address)

    def _rebuild(self, name: str) -> None:
        self._run("rebuild", name, "--yes")
        assert self._read_os_disks()[name] != self._first_disks[name], f"{name} has its old OS"

    def _power_off(self, name: str) -> None:
        self.lab.power_off(self._vmids[name])
        self.home.clock.advance(120)

    # --- doing what is printed ---

    def _run(self, *words: str) -> None:
        """Run a command. It may be refused once, before it has changed a disk, with a cure after which it works.

        The cures of warnings are followed too.
        """
        before = self._read_drives()
        run = self._type(words)
        if run.exit_code == 0:
            self._follow("".join(WARNING.findall(run.text)))
            return

        assert self._read_drives() == before, f"it failed after it had changed a disk:\n{run.text}"
        assert self._follow(run.text), f"it printed no cure:\n{run.text}"
        run = self._type(words)
        assert run.exit_code == 0, f"it failed after its cure:\n{run.text}"

    def _type(self, words: Sequence[str]) -> Run:
        run = self.home.laptop(*words)
        self.transcript.append(f"$ homelab {shlex.join(words)}\n{run.text}")
        return run

    def _follow(self, text: str) -> bool:
        """Make each edit of `.env` and paste each ssh or kubectl command. Return whether there was any."""
        edits = dict(re.findall(r"Set (\w+)=(\S+) in \.env", text))
        edits |= dict.fromkeys(re.findall(r"set (\w+) to a free ID", text), "300")
        if edits:
            self._verdict = "cure"
            self.home.set(**edits)

        lines = dict.fromkeys(re.findall(r"(?m)^ +((?:ssh|kubectl) .+)$", text))
        names = {kept.address: name for name, kept in self._kept.items()}
        for line in lines:
            self.transcript.append(f"$ {line}")
            self._verdict = "cure"
            if line.startswith("ssh"):
                *_, destination, command = shlex.split(line)
                self.lab.shell(names[destination.rpartition("@")[2]], command)
            else:
                self.lab.shell(self._names[self.row.servers - 1], line)
            for _ in range(6):  # the owner needs half a minute, in which k3s starts
                self.home.clock.advance(5)
        return bool(edits or lines)

    # --- the end of each step ---

    def _read_vms(self) -> dict[str, Kept]:
        return {name: _read_kept(self.lab, name) for name in self._names}

    def _read_drives(self) -> list[str]:
        return re.findall(r"vm-\d+-disk-\d+", str(self.lab.snapshot()["vms"]))

    def _read_os_disks(self) -> dict[str, str]:
        return {name: self.lab.system_disk(self._vmids[name]) for name in self._names}

    def _check_cluster(self) -> None:
        self.lab.wait_until(lambda: world.ready_members(self.lab) >= set(self._names), SETTLE_S)
        for name, kept in self._read_vms().items():
            assert kept == self._kept[name], f"{name} had\n  {self._kept[name]}\nand now has\n  {kept}"


STEPS: dict[str, Callable[[Owner], None]] = {
    "join": Owner.join,
    "adopt": Owner.adopt,
    "idle": Owner.idle,
    "crash": Owner.crash,
    "backup": Owner.backup,
    "rollback": Owner.rollback,
    "upgrade": Owner.upgrade,
    "data-disk": Owner.add_data_disks,
    "rebuild": Owner.rebuild,
    "undo": Owner.undo,
    "broken-os": Owner.rebuild_broken,
}
STORIES = (
    ("join",),
    ("adopt", "idle", "crash", "backup", "rollback"),
    ("adopt", "upgrade"),
    ("adopt", "data-disk", "rebuild", "undo"),
    ("adopt", "broken-os"),
)
"""Each starts with a new cluster, so that the cure in one does not hide an obstacle from the next."""

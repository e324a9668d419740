"""Time whole homelab processes against the emulator. Each figure is a ratio or a time, with a limit."""

import argparse
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, replace
from pathlib import Path
from statistics import median

from pvelab.lab import PACE_DEMO, Lab, LabSpec, nodes_called
from support.scenarios.one_host import later_blocks

TIMES = 7
TWO_SERVERS = 3
"""The exit code of a run that leaves the cluster with two servers until the third one joins."""
BARE_SCRIPT = """\
import os
from proxmoxer import ProxmoxAPI
user, _, rest = os.environ["API_TOKEN"].partition("!")
name, _, secret = rest.partition("=")
host = os.environ["PVE_IPS"].partition(",")[0]
api = ProxmoxAPI(host, port=int(os.environ["PROXMOX_PORT"]), user=user, token_name=name, token_value=secret,
                 verify_ssl=os.environ["PROXMOX_CA_BUNDLE"])
print(len(api.cluster.resources.get(type="vm")))
"""
"""The least that a user's own script would do."""


@dataclass(frozen=True, slots=True)
class Figure:
    """A measurement and its limit."""

    what: str
    value: float
    limit: float
    unit: str = "times"

    @property
    def is_kept(self) -> bool:
        return self.value <= self.limit

    def __str__(self) -> str:
        verdict = "ok" if self.is_kept else "TOO SLOW"
        return f"{verdict:<8}  {self.value:6.2f} {self.unit} (at most {self.limit:g})  {self.what}"


def main(_arguments: argparse.Namespace) -> int:
    """Print each figure as it is measured, and return 0 if all are within their limits."""
    is_kept = True
    for measure in (nothing_to_do, many_nodes, shared_nodes, over_the_command_line, from_nothing):
        figure = measure()
        sys.stdout.write(f"{figure}\n")
        sys.stdout.flush()
        is_kept = is_kept and figure.is_kept
    return int(not is_kept)


def nothing_to_do() -> Figure:
    """Compare a run on three healthy nodes with a bare proxmoxer script that logs in and lists the VMs.

    Most of the difference is the time for imports, so the limit only guards against accidents.
    """
    with home("healthy") as user:
        pairs = [(user.homelab(), user.python("-c", BARE_SCRIPT)) for _ in range(TIMES * 5)]
    return Figure("a run with nothing to do, compared with a minimal proxmoxer script", ratio(pairs), 5)


def many_nodes() -> Figure:
    """Compare 64 healthy nodes with four."""
    shapes = nodes_called("32")
    more = tuple(replace(node, name=f"pve{number}") for number, node in enumerate(shapes, start=33))
    with home("healthy", nodes=(*shapes, *more)) as large, home("healthy", nodes=nodes_called("4")) as small:
        pairs = [(large.homelab(), small.homelab()) for _ in range(TIMES)]
    return Figure("a run with nothing to do on 64 nodes, compared with 4 nodes", ratio(pairs), 3)


def shared_nodes() -> Figure:
    """Compare three nodes that have ten healthy VMs each with 30 nodes that have one."""
    with home("healthy", per_node=10) as shared, home("healthy", nodes=nodes_called("30")) as separate:
        pairs = [(shared.homelab(), separate.homelab()) for _ in range(TIMES * 5)]
    return Figure("a run with nothing to do on 3 nodes with 10 VMs each, against 30 nodes", ratio(pairs), 1)


def over_the_command_line() -> Figure:
    """Measure three healthy nodes over SSH only, with the real delays of pvesh and qm."""
    with home("healthy", pace=1.0) as user:
        seconds = median(user.homelab("--via", "ssh") for _ in range(3))
    return Figure("a run with nothing to do over SSH, with pvesh and qm as slow as on a real host", seconds, 10, "s")


def from_nothing() -> Figure:
    """Compare creating three VMs with the time for the slowest VM plus the sequential joins of the servers."""
    without_cluster = {"K3S_EXISTING_NODE_IP": ""}
    with home("fresh", pace=PACE_DEMO) as user:
        whole = user.homelab()
    with home("fresh", pace=PACE_DEMO) as user:
        slowest = user.homelab(**without_cluster)
        idle = user.homelab(**without_cluster)
        joins = [user.homelab("--node", f"pve{n}", **{f"K3S_ROLE_{n}": "server"}) - idle for n in (1, 2)]
    return Figure(
        "a first run, compared with its slowest VM plus the server joins", whole / (slowest + sum(joins)), 1.15
    )


def ratio(pairs: list[tuple[float, float]]) -> float:
    """Return the ratio of two measurements that were taken alternately."""
    return median(one / other for one, other in pairs)


# --- whole processes --------------------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class User:
    """A simulated user with an emulator and a home directory."""

    lab: Lab
    directory: Path

    def write_env(self, per_node: int = 1) -> None:
        self.lab.write_env(self.directory / ".env", **later_blocks(self.lab, per_node))

    def homelab(self, *arguments: str, **environment: str) -> float:
        """Return the duration of a run in seconds. The run must query every node and the k3s cluster."""
        before = len(self.lab.requests)
        took_s = self.python("-m", "homelab.main", "--env", str(self.directory / ".env"), *arguments, **environment)
        asked = {request.node for request in self.lab.requests[before:]}
        if not arguments and not environment and not {node.name for node in self.lab.spec.nodes} <= asked:
            raise SystemExit(f"the run did not query every node, only {', '.join(sorted(asked))}")
        return took_s

    def python(self, *arguments: str, **environment: str) -> float:
        """Run Python with these arguments, and return the duration in seconds."""
        began_s = time.monotonic()
        run = subprocess.run(
            [sys.executable, *arguments],
            env=self._environment(environment),
            cwd=self.directory,
            capture_output=True,
            text=True,
            check=False,
        )
        took_s = time.monotonic() - began_s
        if run.returncode not in (0, TWO_SERVERS):
            raise SystemExit(f"{arguments} exited with code {run.returncode}: {run.stderr}")
        return took_s

    def _environment(self, more: Mapping[str, str]) -> dict[str, str]:
        own = {"HOME": str(self.directory), "PATH": os.environ["PATH"], "PYTHONPATH": os.pathsep.join(sys.path)}
        way = {name: self.lab.env[name] for name in ("API_TOKEN", "PVE_IPS", "PROXMOX_PORT", "PROXMOX_CA_BUNDLE")}
        return own | way | dict(more)


@contextmanager
def home(seed: str, nodes: tuple[object, ...] = (), pace: float | None = None, per_node: int = 1) -> Iterator[User]:
    """Start an emulator, and run homelab once so that its stored state exists."""
    spec = LabSpec(nodes=nodes) if nodes else LabSpec()
    with tempfile.TemporaryDirectory(prefix="homelab-speed-") as directory:
        lab = Lab(spec, Path(directory) / "lab", **({"pace": pace} if pace else {}))
        lab.start(seed)
        try:
            if per_node > 1:
                lab.reset(seed, per_node=per_node)
            user = User(lab, Path(directory))
            user.write_env(per_node)
            if seed == "healthy":
                user.homelab()
            yield user
        finally:
            lab.stop()

"""Times the stages of a repair in simulated time, in which parallel waits overlap as they do on real hosts."""

from __future__ import annotations

import socket
import subprocess
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import Any
from unittest.mock import patch

from pvelab.kubernetes import kube_nodes
from pvelab.lab import Lab
from pvelab.proxmox.rules.disks import copy_parts
from pvelab.proxmox.state import World
from support.clock import SteppingClock
from support.turns import is_process_idle

HOSTS = {"only-server": "pve1", "agent": "pve3"}
"""The Proxmox host of the VM that is repaired in each scenario."""
STEP_S = 0.25
"""The most that the time moves at once, which is also the precision of the figures."""
TUNNEL_RETRIES_S = (1.0, 2.0, 2.0)
"""homelab gives up a connection through a Proxmox host after 5 s. It measures those in real time."""


class OverlappingClock(SteppingClock):
    """A clock on which parallel waits overlap. Inside `running`, time moves only while every thread is blocked."""

    def __init__(self) -> None:
        super().__init__()
        self._timers: dict[Future[None], float] = {}
        self._is_running = False
        self._standing_still = threading.Lock()

    def timer(self, seconds: float) -> Future[None]:
        """Return a future that is done when the time has passed."""
        passed: Future[None] = Future()
        self._timers[passed] = self.now() + seconds
        return passed

    def sleep(self, seconds: float) -> None:
        if self._is_running:
            self.timer(seconds).result()
        else:
            super().sleep(seconds)

    @contextmanager
    def running(self, after_step: Callable[[], None]) -> Iterator[None]:
        run = subprocess.run

        def run_in_no_time(*arguments: Any, **options: Any) -> Any:
            """A thread that waits for a local program, such as `ssh -G`, only seems to be blocked."""
            with self._standing_still:
                return run(*arguments, **options)

        mover = threading.Thread(target=self._move, args=(after_step,), daemon=True)
        self._is_running = True
        mover.start()
        try:
            with patch("subprocess.run", run_in_no_time):
                yield
        finally:
            self._is_running = False
            mover.join()

    def _move(self, after_step: Callable[[], None]) -> None:
        while self._is_running:
            if not (self._timers and is_process_idle() and not self._standing_still.locked() and is_process_idle()):
                time.sleep(0.001)
                continue
            timers = dict(self._timers)
            self.advance(min(max(min(timers.values()) - self.now(), 0), STEP_S))
            after_step()
            for passed, due in timers.items():
                if due <= self.now():
                    del self._timers[passed]
                    if passed.set_running_or_notify_cancel():
                        passed.set_result(None)


@dataclass(slots=True)
class Stages:
    """When the VM reached each stage of its repair, as the emulator saw it."""

    vmid: int
    reached_at: dict[str, float] = field(default_factory=dict)

    def watch(self, world: World) -> None:
        machine = world.guests.machine_if_on(world.vms[self.vmid])
        if machine is None:
            return
        units = [unit for name, unit in machine.systemd.units.items() if name.startswith("k3s")]
        stages = {
            "powered on": True,
            "booted": machine.cloud_init.status == "done",
            "k3s started": any(unit.active != "inactive" for unit in units),
            "Ready": is_node_ready(world, machine),
        }
        for stage, is_reached in stages.items():
            if is_reached:
                self.reached_at.setdefault(stage, world.clock.now())

    def unavoidable_s(self, world: World, image_bytes: int) -> float:
        """Return the time for the disk import, one boot and the start of k3s."""
        import_s = sum(copy_parts(world, image_bytes))
        boot_s = world.timings.start_s + self.reached_at["booted"] - self.reached_at["powered on"]
        k3s_s = self.reached_at["Ready"] - self.reached_at["k3s started"]
        return import_s + boot_s + k3s_s


def is_node_ready(world: World, machine: Any) -> bool:
    """Return whether the machine has become a Ready node since it has booted."""
    nodes = [node for cluster in world.guests.clusters.left for node in cluster.store.list("nodes")]
    return any(kube_nodes.is_ready(node) and node["status"]["nodeInfo"]["bootID"] == machine.boot_id for node in nodes)


@contextmanager
def silent_addresses(lab: Lab, clock: OverlappingClock, on_timeout: Callable[[Any], None]) -> Iterator[None]:
    """Let a connection to an address that no machine has time out. The loopback interface would refuse it at once."""
    connect = socket.socket.connect

    def is_silent(host: str) -> bool:
        def addresses(world: World) -> set[str]:
            machines = filter(None, map(world.guests.machine_if_on, world.vms.values()))
            hosts = (node for node in world.nodes.values() if node.is_up)
            return {machine.address for machine in (*machines, *hosts)}

        return lab.network.is_for_machines(host) and host not in lab.look(addresses)

    def slow_connect(connection: socket.socket, address: Any) -> None:
        if connection.family == socket.AF_INET and (timeout_s := connection.gettimeout()):
            deadline = clock.now() + timeout_s
            while is_silent(address[0]):
                if clock.now() >= deadline:
                    on_timeout(address)
                    raise TimeoutError("timed out")
                clock.sleep(1)  # TCP sends its first packet again
        connect(connection, address)

    with (
        patch.object(socket.socket, "connect", slow_connect),
        patch("pvelab.network.ssh_forwarding.RETRIES_AFTER_S", TUNNEL_RETRIES_S),
    ):
        yield

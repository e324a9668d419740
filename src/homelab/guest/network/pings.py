"""Runs `files/ping_nodes.py` on a k3s node, which pings the other nodes through the pod network."""

import json
from collections.abc import Mapping, Sequence
from enum import Enum
from typing import NamedTuple

from homelab.clients.ssh import checked
from homelab.clients.ssh.files import SudoRunner
from homelab.clients.ssh.shell import Shell
from homelab.errors import Misunderstood
from homelab.guest.files import read_file
from homelab.model.k3s import FlannelPeer


class Reach(Enum):
    """Which pings a node has answered. The values are those that the program prints."""

    FULL = "full"
    SMALL_PACKETS = "small-packets"
    OWN_ADDRESS = "own-address"
    """It answers outside the pod network, but not inside."""
    NONE = "none"


class Pings(NamedTuple):
    """What one node has found out about the others. Each node is identified by its `FlannelPeer.pod_address`."""

    source: str
    mtu: int
    """The MTU of flannel's interface on the source, and the size of the large ping."""
    reach: Mapping[str, Reach]


def ping_peers(shell: Shell, peers: Sequence[FlannelPeer]) -> Pings:
    """Ping these peers from the shell's machine, which must be one of them. Raises Failed."""
    what = f"{shell.where}: cannot ping the other nodes"
    output = checked.output(
        SudoRunner(shell),
        ["python3", "-I", "-", "print", *(f"{peer.pod_address},{peer.own_address}" for peer in peers)],
        lambda failure: Misunderstood(what, failure.why),
        stdin=read_file("ping_nodes.py").encode(),
    )

    try:
        answer = json.loads(output)
        targets = [peer.pod_address for peer in peers]
        targets.remove(answer["source"])
        return Pings(
            answer["source"], int(answer["mtu"]), {target: Reach(answer["reach"][target]) for target in targets}
        )
    except (ValueError, KeyError, TypeError) as error:
        raise Misunderstood(what, "the check printed no valid result") from error

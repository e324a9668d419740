"""Faults of individual requests: `at` and `on`."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING

from pvelab.catalogue import UnknownChoice
from pvelab.faults import primitives
from pvelab.faults.guests import check_machine
from pvelab.network.interception import ALL, Aim, Arrival, Trap
from pvelab.proxmox.state import Action, TaskFault

if TYPE_CHECKING:
    from pvelab.site import Site

LEFT_BYTES = 4096
"""What a full disk has left."""
API_FAILURE, COMMAND_FAILURE = 500, 255
HIGHEST_STATUS = 600
WIRES = (ALL, "api", "ssh")
TROUBLE_TEXT = "broken by the lab"


@dataclass(frozen=True, slots=True)
class At:
    """Selects the nth matching request from now on."""

    number: int
    do: str
    node: str = ALL
    wire: str = ALL
    only: str = ALL
    text: str = TROUBLE_TEXT
    status: int = 0
    seconds: float = 30.0

    def aim(self) -> Aim:
        """Return the filter for the selected requests."""
        return Aim(self.node, self.wire, only_writes=self.only == "writes", number=self.number)


@dataclass(frozen=True, slots=True)
class On:
    """Selects all requests of a kind, or a given number of them."""

    do: str
    method: str = ""
    path: str = ""
    command: str = ""
    node: str = ALL
    wire: str = ALL
    times: int = 0
    text: str = TROUBLE_TEXT
    status: int = 0
    seconds: float = 30.0

    def aim(self) -> Aim:
        """Return the filter for the selected requests."""
        return Aim(self.node, self.wire, self.method, self.path, self.command, times=self.times)


def at_request(site: Site, plan: At) -> None:
    """A fault hits one request: the matching request with this `number`, counted from now. See `on` for `do`."""
    if plan.number < 1:
        raise UnknownChoice(f"number={plan.number}: give 1 or more")
    if plan.only not in (ALL, "writes"):
        raise UnknownChoice(f"only={plan.only}: give all or writes")
    _arm(site, plan)


def on_requests(site: Site, plan: On) -> None:
    """A fault hits matching requests: API requests by method and path (* matches one segment), SSH by command.

    do is one of: refuse (the connection closes before the request runs, and nothing listens afterwards), hang, reset
    (the connection closes before the request runs), reset-after (the request runs, but the response is lost), slow
    (delayed by `seconds`), error (an HTTP or exit `status` with `text`), tls (like reset, with an untrusted certificate
    afterwards), half-json (the request runs, but the response is truncated), task-error (the tasks that it starts fail
    with `text`), task-never-ends, ssh-drop (the connection closes while the command keeps running), upload-drop (the
    connection closes during an upload), disk-full (the file systems and storages of the node are full afterwards),
    power-loss (the request runs, and after `seconds` the node loses power and stays off).
    """
    _arm(site, plan)


def _arm(site: Site, plan: At | On) -> None:
    if plan.do not in DOINGS:
        raise UnknownChoice(f"do={plan.do}: give {', '.join(DOINGS)}")
    if plan.wire not in WIRES:
        raise UnknownChoice(f"wire={plan.wire}: give {', '.join(WIRES)}")
    if plan.node not in site.world.nodes:
        check_machine(site, plan.node)
    if not 0 <= plan.status < HIGHEST_STATUS:
        raise UnknownChoice(f"status={plan.status}: give an HTTP status or an exit code")
    doing = DOINGS[plan.do]
    if doing.wire not in (ALL, plan.wire) and plan.wire != ALL:
        raise UnknownChoice(f"do={plan.do} is for wire={doing.wire}")
    aim = plan.aim() if doing.wire == ALL else replace(plan.aim(), wire=doing.wire)
    site.traps.waiting.append(Trap(aim, lambda arrival: doing.act(site, plan, arrival)))


@dataclass(frozen=True, slots=True)
class RequestEffect:
    """An effect on a request, and the transports to which it applies."""

    act: Callable[[Site, At | On, Arrival], Action]
    wire: str = ALL


def _always(action: Action) -> Callable[[Site, At | On, Arrival], Action]:
    return lambda _site, _plan, _arrival: action


def _refuse(site: Site, _plan: At | On, arrival: Arrival) -> Action:
    node = site.world.nodes.get(arrival.machine)
    if node:
        site.begin(primitives.close_port(site, node, "api" if arrival.wire == "api" else "ssh"))
    else:
        site.begin(primitives.close_guest_port(site, arrival.machine))
    return Action("reset")


def _slow(_site: Site, plan: At | On, _arrival: Arrival) -> Action:
    return Action(delay_s=plan.seconds)


def _error(_site: Site, plan: At | On, arrival: Arrival) -> Action:
    usual = API_FAILURE if arrival.wire == "api" else COMMAND_FAILURE
    return Action("answer", plan.status or usual, plan.text)


def _tls(site: Site, _plan: At | On, arrival: Arrival) -> Action:
    primitives.show_foreign(site, site.world.nodes[arrival.machine])
    return Action("reset")


def _task_error(_site: Site, plan: At | On, _arrival: Arrival) -> Action:
    return Action(task_fault=TaskFault(plan.text))


def _power_loss(site: Site, plan: At | On, arrival: Arrival) -> Action:
    node = site.world.nodes.get(arrival.machine)
    if node:
        site.world.clock.after(plan.seconds, lambda: site.begin(primitives.power_off(site, node)))
    return Action()


def _disk_full(site: Site, _plan: At | On, arrival: Arrival) -> Action:
    primitives.fill_machine(site, arrival.machine, LEFT_BYTES)
    return Action()


DOINGS: Mapping[str, RequestEffect] = {
    "refuse": RequestEffect(_refuse),
    "hang": RequestEffect(_always(Action("hang"))),
    "reset": RequestEffect(_always(Action("reset"))),
    "reset-after": RequestEffect(_always(Action("reset-after"))),
    "slow": RequestEffect(_slow),
    "error": RequestEffect(_error),
    "tls": RequestEffect(_tls, "api"),
    "half-json": RequestEffect(_always(Action("half"))),
    "task-error": RequestEffect(_task_error),
    "task-never-ends": RequestEffect(_always(Action(task_fault=TaskFault()))),
    "ssh-drop": RequestEffect(_always(Action("drop")), "ssh"),
    "upload-drop": RequestEffect(_always(Action("drop")), "api"),
    "disk-full": RequestEffect(_disk_full),
    "power-loss": RequestEffect(_power_loss),
}

"""Which node, storage and bridge of a new Proxmox takes the place of each that a backup's `.env` names."""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field

from homelab import network_validator
from homelab.cli.commands.init.defaults import USUAL_BRIDGE, FoundNode
from homelab.cli.commands.init.prompts import Prompts
from homelab.cli.commands.init.write_env import SERVERS
from homelab.config import parsers
from homelab.config.parsers import BadValue
from homelab.errors import CannotBegin
from homelab.k3s_manager.backup.manifest import Backup
from homelab.model import Member
from homelab.model.settings import is_address
from homelab.vm_manager.preflight.storage import takes_disks

OPTION = "--place"
NONE = "none"


@dataclass(slots=True)
class Choices:
    """The new name for each old one: from `given` (OLD=NEW, or NODE:OLD=NEW for one new node), else from the user.

    Where nobody can be asked, the proposal stands in, and is noted in `missing` as what the user could give.
    """

    prompts: Prompts
    given: Mapping[str, str]
    missing: list[str] = field(default_factory=list)
    _answers: dict[str, str] = field(default_factory=dict)

    def choose(self, what: str, old: str, options: Sequence[str], node: str = "") -> str:
        """One of `options`, of which the first is proposed. Raises CannotBegin if one that was given is none."""

        def checked(answer: str) -> str:
            if answer not in options:
                raise BadValue(f"there is no such {what} to take its place", f"one of {', '.join(options)}")
            return answer

        if key := next((one for one in (f"{node}:{old}", old) if one in self.given), ""):
            try:
                return checked(self.given[key])
            except BadValue as bad:
                cure = f"give {OPTION} {f'{node}:' if node else ''}{old}=NEW, with {bad.wanted}"
                raise CannotBegin(f"{OPTION} {key}={self.given[key]} cannot be used", bad.why, cure) from bad
        if node and self._answers.get(old) in options:
            return self._answers[old]
        if self.prompts.takes_defaults or not self.prompts.questions.can_be_asked:
            self.missing.append(f"{f'{node}:' if old in self._answers else ''}{old}={options[0]}")
            answer = options[0]
        else:
            question = f"Which {what}{f' of {node}' if node else ''} takes the place of {old} ({', '.join(options)})?"
            answer = self.prompts.ask(question, options[0], checked)
        self._answers.setdefault(old, answer)
        return answer

    def require_all(self) -> None:
        """Raise CannotBegin if a question had to be left open: where VMs and their disks go is not guessed."""
        if self.missing:
            old = dict.fromkeys(one.partition("=")[0].rpartition(":")[2] for one in self.missing)
            options = " ".join(f"{OPTION} {one}" for one in self.missing)
            cure = f"run it on a terminal without --yes, which asks; or, if this is right, add: {options}"
            raise CannotBegin("nothing is restored", f"this Proxmox has no {', '.join(old)}", cure)


def on_new_nodes(
    values: Mapping[str, str], backup: Backup, found: Sequence[FoundNode], off: Sequence[Member], choices: Choices
) -> dict[str, str]:
    """The keys of `.env` for these nodes; an empty value is one to leave out. Raises CannotBegin.

    Each VM keeps the number of its node, its name and its address. Those without a node are switched off in `.env`.
    `off` are members that do not answer now: they keep their places as they are.
    """
    vms = {member.vm.number: member for member in backup.manifest.members if member.vm}
    hosts = {one.name: one.address for one in off} | {one.name: one.host for one in found}
    changed = {**values, "PVE_IPS": ""}
    places = _places(values, backup, hosts, [one.name for one in found], choices)
    for number, name in places.items():
        old = values[f"NODE_{number}"]
        keys = {"NODE": name, "NODE_HOST": hosts.get(name, ""), "SSH_PORT": ""}
        if name == NONE:
            keys |= {"NODE": f"{old}-gone" if old in places.values() else old, "NODE_ENABLED": "0"}
            lost = vms[number].addresses if number in vms else ()
            servers = parsers.hosts(changed[SERVERS]) if changed.get(SERVERS) else ()
            changed[SERVERS] = ",".join(one for one in servers if one not in lost)
        if keys["NODE"] != old and number in vms and (vm := vms[number].vm):
            keys["VM_NAME"] = vm.config.name
        if node := next((one for one in found if one.name == name), None):
            own = {key.rpartition("_")[0]: text for key, text in values.items() if key.endswith(f"_{number}")}
            keys |= _storages(own, node, choices) | _bridges(own, node, choices)
        changed |= {f"{key}_{number}": text for key, text in keys.items()}
    choices.require_all()
    return changed


def _places(
    values: Mapping[str, str], backup: Backup, hosts: Mapping[str, str], online: Sequence[str], choices: Choices
) -> dict[int, str]:
    """The new node, or NONE, by the number of each enabled one. Servers come first, and one of them has to get one."""
    manifest = backup.manifest
    ranks = {one.vm.number: (one.name == manifest.taken_on) + one.is_server for one in manifest.members if one.vm}
    old = {number: values[f"NODE_{number}"] for number in sorted(_enabled(values), key=lambda n: -ranks.get(n, 0))}
    servers = [number for number in old if ranks.get(number)]
    by_address = {host: name for name, host in hosts.items()}
    by_name = {name.lower(): name for name in hosts}
    places = {
        number: name
        for number, text in old.items()
        if (name := by_address.get(text) if is_address(text) else by_name.get(text.partition(".")[0].lower()))
    }
    if servers and not places.keys() & servers and set(online) <= set(places.values()):
        places = {}
    for number in (one for one in old if one not in places):
        free = [name for name in online if name not in places.values()]
        free.sort(key=lambda name: hosts[name] != values.get(f"NODE_HOST_{number}"))
        is_needed = servers[-1:] == [number] and all(places.get(one, NONE) == NONE for one in servers)
        places[number] = choices.choose("node", old[number], free if is_needed and free else [*free, NONE])
    return places


def _enabled(values: Mapping[str, str]) -> Iterator[int]:
    numbers = sorted(int(found[1]) for key in values if (found := re.fullmatch(r"NODE_(\d+)", key)))
    return (number for number in numbers if parsers.boolean(values.get(f"NODE_ENABLED_{number}", "1")))


def _storages(own: Mapping[str, str], node: FoundNode, choices: Choices) -> dict[str, str]:
    """Only that of the disks is asked for: for the image one is found by every run."""
    there = {one.name for one in node.storages if one.is_enabled}
    options = list(dict.fromkeys([node.storage.name, *(one.name for one in node.storages if takes_disks(one))]))
    key = "IMG_STORAGE" if "IMG_STORAGE" in own else "STORAGE"
    old = own.get(key, "")
    keys = {name: "" for name in ("STORAGE", "ISO_STORAGE") if own.get(name) not in there}
    return keys | {key: old if old in options else choices.choose("storage", old, options, node.name)}


def _bridges(own: Mapping[str, str], node: FoundNode, choices: Choices) -> dict[str, str]:
    """A VLAN stays on its bridge's successor. Any network card but the first may be left out."""
    old = parsers.bridges(own.get("NETWORK_IFACES", USUAL_BRIDGE))
    there = [one.name for one in node.bridges]
    options = list(dict.fromkeys([*([node.bridge.name] if node.bridge else []), *there]))
    new = []
    for position, name in enumerate(old):
        vlan = network_validator.VLAN.fullmatch(name)
        bridge = vlan[1] if vlan else name
        if name in there or bridge in there or not options:
            new.append(name)
        elif (chosen := choices.choose("bridge", bridge, [NONE] * bool(position) + options, node.name)) != NONE:
            new.append(chosen + name.removeprefix(bridge))
    return {} if new == list(old) else {"NETWORK_IFACES": ",".join(new)}

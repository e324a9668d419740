"""A life as plain data, drawn from a seed: the shape of a home, and the steps that happen in it.

A step makes sense in any state, or is skipped, so any subset of a life is a life too.
"""

from __future__ import annotations

from collections.abc import Mapping
from enum import Enum
from random import Random
from typing import NamedTuple

DAY_S = 86_400
HOSTS = ("pve1", "pve2", "pve3")
SCHEDULE_HOST = HOSTS[0]
SCHEDULED_RUN = "--cron --every 5"
INTERVAL_S = 300
REBUILD_HUNG_VMS = "HUNG_VM=rebuild"
SYSTEM_REPLICAS = "K3S_SYSTEM_REPLICAS=all"


class Layout(Enum):
    THREE_SERVERS = "three servers"
    ONE_SERVER = "one server and two agents"
    ONE_HOST = "three VMs on one host"
    TWO_SERVERS = "two servers and an agent"

    @property
    def server_count(self) -> int:
        return {Layout.ONE_SERVER: 1, Layout.TWO_SERVERS: 2}.get(self, 3)


class Laptop(NamedTuple):
    """The owner's second computer. It starts without any state."""

    trusts_vms: bool = True
    has_own_env: bool = False
    """Its `.env` is a copy, so an edit reaches only one of the two computers."""
    has_own_key: bool = False
    """The hosts and the VMs accept both keys, as the runbook advises."""
    is_key_unknown: bool = False
    """Only the hosts accept its own key, until it gives a VM a new OS."""


class Shape(NamedTuple):
    layout: Layout
    is_static: bool = True
    has_vip: bool = False
    laptop: Laptop | None = None
    settings: tuple[str, ...] = ()
    """Further lines of `.env`."""
    is_quick_start: bool = False
    """The owner has one computer, and the schedule runs on SCHEDULE_HOST."""
    is_joined: bool = False
    """An earlier script made the cluster, and the owner has one computer."""
    has_installing_snippets: bool = False
    """In such a home, the cloud-init snippet of each VM installs k3s."""

    def __str__(self) -> str:
        parts = [self.layout.value, "static addresses" if self.is_static else "DHCP", *["virtual IP"] * self.has_vip]
        parts += self.settings
        if self.is_quick_start:
            parts.append(f"the schedule on {SCHEDULE_HOST}")
        if self.is_joined:
            parts += ["VMs of an earlier script", *["snippets that install k3s"] * self.has_installing_snippets]
        if self.laptop:
            traits = [name.replace("_", " ") for name, is_so in self.laptop._asdict().items() if is_so]
            parts.append(f"a laptop ({', '.join(traits) or 'plain'})")
        return ", ".join(parts)


class Step(NamedTuple):
    """`kind` is a key of TEXTS and a method of `Life`. `number` is the block of the VM in `.env`."""

    kind: str
    number: int = 1
    value: str | int = ""
    is_on_laptop: bool = False
    kill_at: int = 0
    """The command is killed at its write with this number, if it gets that far."""
    schedule_at: int = 0
    """A scheduled run comes during the command's wait with this number."""

    @property
    def vm(self) -> str:
        return f"vm{self.number}"

    def __str__(self) -> str:
        text = TEXTS[self.kind].replace("{value}", str(self.value))
        text = text.format(vm=self.vm, host=f"<host of {self.vm}>", n=self.number, net="<net>.")
        text += " On the laptop." * self.is_on_laptop
        text += f" It is killed at write {self.kill_at}." * bool(self.kill_at)
        return text + f" The schedule runs during wait {self.schedule_at}." * bool(self.schedule_at)


TEXTS: Mapping[str, str] = {
    "command": "The owner runs `homelab {value}`.",
    "edit": "The owner sets `{value}` in .env, or takes it back.",
    "add_block": "The owner adds vm4 to .env.",
    "write": "An app writes to its volume on {vm}, and the owner to /home.",
    "schedule": "The schedule runs {value} times.",
    "unattended": "{vm} has a {value}, and the schedule gets an hour to repair it.",
    "refill": "The disk of {vm} fills up twice within an hour, while the schedule runs.",
    "flicker": "For an hour, the k3s API times out for every other scheduled run.",
    "crash": "{vm} crashes.",
    "hang": "The kernel of {vm} panics.",
    "broken_os": "{vm} crashes, and its OS no longer boots.",
    "lost_database": "{vm} loses its etcd database, and k3s starts again.",
    "reboot": "{host} reboots.",
    "outage": "{host} goes off.",
    "power_cut": "The power fails for ten minutes.",
    "harmful_power_cut": "The power fails for ten minutes, and the OS of {vm} no longer boots.",
    "mend": "All hosts are back, and other outside faults end.",
    "migrate": "The owner migrates {vm} to {value}.",
    "snapshot": "The owner takes a snapshot of {vm} in Proxmox.",
    "shutdown": "The owner shuts {vm} down in Proxmox.",
    "vzdump": "Proxmox begins a slow backup of {vm}.",
    "lock": "A failed Proxmox backup leaves its lock on {vm}.",
    "new_image": "Ubuntu publishes an image.",
    "wait": "{value} seconds pass without a scheduled run.",
    "heed": "All outside faults end, and the owner does what `homelab status` says.",
}
WEIGHTS: Mapping[str, int] = {
    "command": 36,
    "edit": 15,
    "add_block": 2,
    "write": 4,
    "unattended": 4,
    "crash": 6,
    "hang": 3,
    "broken_os": 2,
    "lost_database": 1,
    "reboot": 4,
    "outage": 4,
    "power_cut": 2,
    "harmful_power_cut": 2,
    "migrate": 3,
    "snapshot": 2,
    "shutdown": 3,
    "vzdump": 2,
    "lock": 1,
    "new_image": 3,
    "wait": 6,
}
RETURNING_FAULTS: Mapping[int, str] = {0: "refill", 1: "flicker"}
"""Each takes many runs and needs a working cluster, so every fifth life has it once, after the first recovery."""
COMMANDS = (
    "--yes",
    "stop {vm}",
    "stop {host}",
    "stop --all --yes",
    "start {vm}",
    "start --all",
    "restart {vm}",
    "rebuild {vm} --yes",
    "rebuild {vm} --yes",
    "undo {vm} --yes",
    "renew --yes",
    "prune --yes",
    "backup",
    "upgrade --yes",
    "upgrade --to v1.37 --yes",
    "restore --rollback --yes",
    "restore --rollback latest --yes",
    "delete-vm {vm} --yes --allow-data-loss {vm}",
)
"""`stop` and `restart` of one VM get no --yes, with which the owner would accept the loss of quorum."""
PRELUDES: Mapping[str, str] = {
    "undo {vm} --yes": "rebuild {vm} --yes",
    "start {vm}": "stop {vm}",
    "start --all": "stop --all --yes",
    "restore --rollback --yes": "upgrade --yes",
}
"""What usually comes first, because these commands have nothing to do otherwise."""
EDITS = (
    "VM_MEMORY_{n}=6G",
    "VM_DISK_SIZE_{n}=40G",
    "K3S_SERVER_ARGS=--disable traefik",
    "K3S_AGENT_ARGS=--kubelet-arg max-pods=200",
    "K3S_VIP={net}2.250",
    "K3S_TAINTS_{n}=slow:PreferNoSchedule",
    "K3S_REGISTRIES_FILE=registries.yaml",
    "NODE_ENABLED_{n}=0",
    "RENEW_AFTER_DAYS=7; RENEW_WINDOW=00:00-23:59",
    "KEEP_OLD_DISK_DAYS=7",
    REBUILD_HUNG_VMS,
    SYSTEM_REPLICAS,
)
VALUES: Mapping[str, tuple[str | int, ...]] = {
    "unattended": ("crash", "hang", "harmful_power_cut"),
    "migrate": HOSTS,
    "wait": (3600, DAY_S, 3 * DAY_S, 10 * DAY_S, 30 * DAY_S),
}


def draw_life(seed: int) -> tuple[Shape, list[Step]]:
    """Return the life of a seed. Each life uses only some kinds of events, so that rare ones meet more often."""
    random = Random(seed)
    shape = _draw_shape(random)
    weights = {kind: weight for kind, weight in WEIGHTS.items() if kind == "command" or random.random() < 0.7}
    favourite = random.randint(1, 3)  # faults in sequences need several events on the same VM
    steps: list[Step] = []
    for kind in random.choices(list(weights), list(weights.values()), k=random.randint(12, 25)):
        number = random.choice((favourite, favourite, 1, 2, 3, 4 if Step("add_block") in steps else favourite))
        steps += _draw_event(random, kind, number, shape)
        if random.random() < 0.55:
            steps.append(Step("schedule", value=random.choice((1, 1, 1, 2, 2, 4, 9))))
    for index in reversed([index for index, step in enumerate(steps) if step.kind == "outage"]):
        steps.insert(index + random.randint(2, 5), Step("mend"))
    for _ in range(random.randint(1, 4)):  # or one stopped VM would make homelab refuse most later commands
        steps.insert(random.randrange(3, len(steps)), Step("heed"))
    if kind := RETURNING_FAULTS.get(seed % 5):
        steps.insert(steps.index(Step("heed")) + 1, Step(kind, favourite))
    steps += [Step("mend"), *[Step("schedule", value=9)] * (random.random() < 0.5)]
    if is_quick_start(seed):
        return shape._replace(laptop=None, is_quick_start=True), [step._replace(is_on_laptop=False) for step in steps]
    if is_joined(seed):
        layout = (Layout.TWO_SERVERS, Layout.THREE_SERVERS, Layout.TWO_SERVERS, Layout.ONE_SERVER)[seed % 4]
        shape = Shape(layout, is_static=False, is_joined=True, has_installing_snippets=seed % 3 != 0)
        return shape, [_move_to_joined_home(step) for step in steps]
    return shape, steps


def draw_outage(seed: int) -> tuple[Shape, list[Step]]:
    """Return a short life in which a server that keeps hanging takes the cluster down. `draw_life` rarely gets there.

    The third hang follows the second restart at once, so the schedule leaves the VM down for an hour.
    """
    random = Random(seed)
    shape = _draw_shape(random)._replace(laptop=None, has_vip=False, settings=())
    if shape.layout is Layout.ONE_SERVER:
        number, accident = 1, []
    else:  # etcd survives the loss of one server
        number, other = random.sample((1, 2, 3), 2)
        accident = [Step("lock", other), Step("crash", other), Step("schedule", value=1)]

    cured_hang = [Step("hang", number), Step("schedule", value=2)]
    outage = [Step("hang", number), Step("schedule", value=random.randint(4, 6))]
    recovery = [Step("wait", value=3600), Step("schedule", value=1), Step("heed"), Step("schedule", value=17)]
    return shape, [*cured_hang, Step("wait", value=3600), *cured_hang, *accident, *outage, *recovery]


def is_quick_start(seed: int) -> bool:
    """Return whether the life is in the quick start's home. The homes take turns, with ten seeds each."""
    return seed // 10 % 2 == 1


def is_joined(seed: int) -> bool:
    """Return whether an earlier script made the life's cluster. That home takes every sixth turn."""
    return seed // 10 % 6 == 4


def _move_to_joined_home(step: Step) -> Step:
    """Its owner also has a plain cron line, which starts homelab without an option."""
    if step == Step("schedule", value=1):
        return Step("command")
    return step._replace(is_on_laptop=False, schedule_at=0)


def _draw_shape(random: Random) -> Shape:
    layout = random.choice((Layout.THREE_SERVERS, Layout.THREE_SERVERS, Layout.ONE_SERVER, Layout.ONE_HOST))
    has_own_key = random.random() < 0.5
    laptop = Laptop(random.random() < 0.7, random.random() < 0.5, has_own_key, has_own_key and random.random() < 0.5)
    shape = Shape(layout, random.random() < 0.6, random.random() < 0.4, laptop if random.random() < 0.4 else None)
    return _add_settings_of_init(shape) if random.random() < 0.6 else shape


def _add_settings_of_init(shape: Shape) -> Shape:
    """Return the home with the defaults that `init` writes into a new `.env`."""
    if shape.layout is not Layout.THREE_SERVERS:
        return shape._replace(settings=(REBUILD_HUNG_VMS,))
    return shape._replace(has_vip=shape.has_vip or shape.is_static, settings=(REBUILD_HUNG_VMS, SYSTEM_REPLICAS))


def _draw_event(random: Random, kind: str, number: int, shape: Shape) -> list[Step]:
    def draw_computer() -> bool:
        return shape.laptop is not None and random.random() < 0.6

    def draw_command(line: str, is_on_laptop: bool) -> Step:
        step = Step("command", number, line, is_on_laptop)
        if random.random() < 0.35:
            return step._replace(kill_at=random.randint(2, random.choice((6, 12, 30))))
        return step._replace(schedule_at=random.randint(1, 25)) if is_on_laptop and random.random() < 0.4 else step

    if kind == "command":
        line = random.choice(COMMANDS)
        has_prelude = random.random() < 0.7
        prelude = [draw_command(PRELUDES[line], draw_computer())] if has_prelude and line in PRELUDES else []
        image = [Step("new_image")] if has_prelude and line.startswith("renew") else []
        return [*image, *prelude, draw_command(line, draw_computer())]
    if kind in ("edit", "add_block"):
        edit = Step(kind, number, random.choice(EDITS), draw_computer()) if kind == "edit" else Step(kind)
        return [edit, draw_command("--yes", edit.is_on_laptop)] if random.random() < 0.6 else [edit]
    if kind in ("crash", "broken_os") and random.random() < 0.3:
        return [Step(kind, number), Step("command", number, SCHEDULED_RUN, kill_at=random.randint(2, 8))]
    return [Step(kind, number, random.choice(VALUES.get(kind, ("",))))]

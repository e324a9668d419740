"""Lives in which the owner uses one feature after another, in a home with real sizes. See `scripts/bench --sequences`.

The home has three mini PCs with an SSD of 512 GB each, the schedule, and 60 GiB of photos. In each event, the owner
takes the runbook's steps and those that homelab prints. Afterwards the cluster must be healthy, and the newest archive
must give back the app's file. If `status` promises at the end that any host may fail, one does.
"""

import random
import re
import shutil
import subprocess
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path

from bench.common.household import open_home
from pvelab.lab import GIB, LOCAL, LOCAL_LVM, NodeSpec
from pvelab.workstation.account import make_account
from support import library
from support.homes import has_quorum, withhold_host
from support.output import unwrapped
from support.quick_start import QuickStart
from support.scenarios import world
from support.scenarios.nights import begin_night
from support.scenarios.saved_home import volume_of

POOL = replace(LOCAL_LVM, size_bytes=349 * GIB)
OWNED_HOSTS = 3
LIBRARY_GIB = 60
APP = "k3s-vm-pve3"
CLAIM = "default/photos-data"
FILE = f"{volume_of('photos')}/file"
KEYS = "/root/.ssh/authorized_keys"
LEADS_TO_LAB = re.compile(r".*_PORT|ISO_URL|IMAGE_|K3S_.*_URL")
"""The settings without which a new laptop would not find the emulator."""
YES = "y\n" * 8
FORCED_QUORUM = r"(?: +pvecm expected \d+\n)?"
STEP = re.compile(
    r"  homelab ((?:move|schedule --on) .*|backup --volumes)\n"
    rf"|({FORCED_QUORUM} +pvecm delnode (\w+)\n{FORCED_QUORUM})"
)
"""A command of homelab at the end of a line, or the lines that remove a host."""

FIRST_EVENTS = ("move", "recover", "change_laptop")
EVENTS = (*FIRST_EVENTS, "lose_backups", "replace_host", "retire_host", "rebuild", "back_up", "restore_volume")
DEATHS = ("recover", "lose_backups")
PURCHASES = ("move", "replace_host", "retire_host", *DEATHS)
"""The events that may need another host."""


class Wrong(Exception):
    """homelab has broken a rule of these lives."""


def draw(seed: int) -> list[str]:
    dice = random.Random(seed)
    return dice.choices(EVENTS, k=dice.randint(3, 5))


def play(events: Sequence[str], seed: int = 0) -> tuple[str, list[str]]:
    """Return what has gone wrong, or "", and the commands with their output. `seed` chooses the last host to die."""
    with _open_life(events) as life:
        event = "the first night"
        try:
            life.begin()
            for event in events:
                life.transcript.append(f"===== {event}")
                getattr(life, event)()
                life.check()
            event = "the last death"
            life.test_promise(random.Random(seed))
        except Wrong as wrong:
            return f"{event}: {wrong}", life.transcript
        return "", life.transcript


@contextmanager
def _open_life(events: Sequence[str]) -> Iterator["Life"]:
    count = OWNED_HOSTS + sum(event in PURCHASES for event in events)
    hosts = tuple(NodeSpec(f"pve{n + 1}", 4, 16_384, (LOCAL, POOL), disk_storage=POOL.name) for n in range(count))
    with open_home(hosts, is_exact=False) as home:
        yield Life(home, [host.name for host in hosts])


class Life:
    """Each event is a method."""

    def __init__(self, home: QuickStart, hosts: list[str]) -> None:
        self.home, self.lab = home, home.lab
        self.hosts = hosts[:OWNED_HOSTS]
        """The hosts that are on."""
        self.dead_members: set[str] = set()
        self.shop = {name: withhold_host(self.lab, name) for name in hosts[OWNED_HOSTS:]}
        self.saved: dict[str, str] = {}
        """The text of the app's file in each archive, by the archive's name."""
        self.transcript: list[str] = []
        self.status = ""

    def begin(self) -> None:
        self.home.create(VM_DISK_SIZE="200G", **{f"VM_DISK_SIZE_{number}": None for number in (1, 2, 3)})
        self.lab.fault("pod-on", node=APP, kind="local-path", pod="photos")
        self._write_file()
        for host in self.hosts:
            library.hold(self.lab, host, LIBRARY_GIB if host == self._places[APP] else 0)
        begin_night(self.home)
        self.home.tick(60, every=20)
        self.home.clock.advance(8 * 3600)
        self.check()

    # --- Events -------------------------------------------------------------------------------------------------------

    def move(self) -> None:
        self._run("move", APP, self._find_empty_host())

    def recover(self) -> None:
        """The host with the photos dies."""
        self._regain_redundancy()
        self._lose(self._places[APP])
        if self._read_file() != self._newest_saved():
            raise Wrong(f"the recovered file has {self._read_file()!r} instead of {self._newest_saved()!r}")

    def lose_backups(self) -> None:
        """The host with the photos' newest archive dies, or another one if that is their own."""
        self._regain_redundancy()
        others = sorted(set(self._places.values()) - {self._places[APP]})
        holder = self._list_archives()[-1].partition(":")[0]
        self._lose(holder if holder in others else others[0])

    def replace_host(self) -> None:
        """A host joins the cluster, and the owner follows `status`."""
        self._find_empty_host()
        self._follow(self._run("status"))

    def retire_host(self) -> None:
        """The schedule's host is sold."""
        old = self.home.settings["SCHEDULE_ON"]
        self._find_empty_host(other_than=old)
        names = [name for name, host in self._places.items() if host == old]
        said = [self._run("move", name, self._find_empty_host(other_than=old)) for name in names]
        self._follow(said[-1] if said else self._run("status", "--details"), retiring=old)
        if old in self.hosts:
            raise Wrong(f"nothing has said how to retire {old}")

    def change_laptop(self) -> None:
        """The laptop is lost with all its files."""
        home = self.home
        before = home.settings
        shutil.rmtree(home.folder)
        to_lab = {key: before[key] for key in before if LEADS_TO_LAB.match(key)}
        home.account = to_lab | home.account | make_account(home.folder)  # a second .env names files of the lost laptop
        key = home.laptop_home / ".ssh/id_ed25519"
        subprocess.run(["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", key], check=True)
        for host in self.hosts:
            self.lab.shell(host, f"echo {Path(f'{key}.pub').read_text().strip()} >> {KEYS}")

        said = self._run("init", self.lab.network.node(int(self.hosts[0].removeprefix("pve"))))
        said += self._run("backup") + self._run("kubeconfig")
        if "Sent your settings" not in said:
            raise Wrong("the schedule has not got the new laptop's SSH key")
        wanted = (key for key, text in before.items() if text and re.match("NODE_|VM_|K3S_|NOTIFY_URL", key))
        if lost := [key for key in wanted if home.settings.get(key) != before[key]]:
            raise Wrong(f"the new .env differs in {', '.join(lost)}")

    def rebuild(self) -> None:
        self._run("rebuild", APP, "--yes")

    def back_up(self) -> None:
        self._run("backup", "--volumes")

    def restore_volume(self) -> None:
        self.lab.shell(APP, f"rm {FILE}")
        self._run("restore-volume", f"{CLAIM}/file", "--yes")
        if self._read_file() != self._newest_saved():
            raise Wrong(f"the restored file has {self._read_file()!r} instead of {self._newest_saved()!r}")

    # --- Rules --------------------------------------------------------------------------------------------------------

    def check(self) -> None:
        """Check the home after a few scheduled runs. Then the app changes its file."""
        self.home.tick(12, every=4)
        self.status = unwrapped(self._run("status"))
        if not re.search(r"Cluster +healthy", self.status):
            raise Wrong("the cluster is not healthy")
        if not (text := self._read_file()):
            raise Wrong("the app's file is gone")
        if not self._list_archives():
            raise Wrong("the photos have no backup")

        for archive in self._list_archives():
            self.saved.setdefault(Path(archive).name, text)
        folder = self.home.laptop_home / "restored"
        self._run("restore-volume", f"{CLAIM}/file", "--to", folder)
        restored = next(folder.rglob("file")).read_text().strip()
        shutil.rmtree(folder)
        if restored != self._newest_saved():
            raise Wrong(f"the newest backup gives {restored!r} instead of {self._newest_saved()!r}")
        self._write_file()

    def test_promise(self, dice: random.Random) -> None:
        if self._is_promised:
            self._kill(dice.choice(sorted(set(self._places.values()))))

    @property
    def _is_promised(self) -> bool:
        return "survives the loss of one host" in self.status

    def _kill(self, host: str) -> None:
        """Let a host die whose loss `status` has promised to survive."""
        self.home.taken()
        self._switch_off(host)
        self.home.tick(36, every=12)
        if len(world.ready_members(self.lab)) < 2 or not has_quorum(self.lab):
            raise Wrong(f"the death of {host} is not survived")
        if not self.home.taken():
            raise Wrong(f"the owner has not heard of the death of {host}")

    # --- The owner ----------------------------------------------------------------------------------------------------

    def _run(self, *words: object) -> str:
        run = self.home.laptop(*words, typed=YES)
        line = " ".join(("homelab", *map(str, words)))
        self.transcript.append(f"$ {line}\n{run.text}")
        if run.exit_code:
            raise Wrong(f"`{line}` exits with {run.exit_code}")
        return str(run.text)

    def _follow(self, text: str, retiring: str = "") -> None:
        """Run the printed commands that move a VM or the schedule, remove a host, or make new backups."""
        for line, removal, host in STEP.findall(text):
            if line.startswith("move") or (line and retiring):
                self._run(*line.split())
            elif host and (host == retiring or host not in self.hosts):
                if host == retiring:
                    self._switch_off(host)
                self.transcript.append(removal)
                self.lab.shell(self.hosts[0], "; ".join(removal.strip().splitlines()))
                self.dead_members.discard(host)

    def _lose(self, host: str) -> None:
        """`recover` must allow for a newer backup on any offline member, so the owner now removes the earlier dead."""
        self._kill(host)
        for dead in self.dead_members:
            self.lab.shell(self.hosts[0], f"pvecm delnode {dead}")
        self.dead_members = {host}
        self._run("recover")

    def _regain_redundancy(self) -> None:
        """Before a host dies, the owner has done what `status` asks for."""
        if not self._is_promised:
            self.replace_host()
            self.check()
        if not self._is_promised:
            raise Wrong("with another host, the steps of `status` do not make the cluster redundant")

    # --- Hardware and data --------------------------------------------------------------------------------------------

    @property
    def _places(self) -> dict[str, str]:
        """The host of each running VM."""
        vms = self.lab.snapshot()["vms"].values()
        return {vm["config"]["name"]: vm["node"] for vm in vms if vm["node"] in self.hosts}

    def _find_empty_host(self, other_than: str = "") -> str:
        """Return a host without a VM, which is bought if there is none."""
        if empty := [host for host in self.hosts if host not in (other_than, *self._places.values())]:
            return empty[0]
        name = min(self.shop)
        self.shop.pop(name)(self.hosts[0])
        self.hosts.append(name)
        self.home.clock.advance(60)
        return name

    def _switch_off(self, host: str) -> None:
        self.home.kill_host(host)
        self.hosts.remove(host)
        self.home.clock.advance(60)

    def _list_archives(self) -> list[str]:
        return library.list_all_archives(self.lab)

    def _newest_saved(self) -> str:
        known = [archive for archive in self._list_archives() if Path(archive).name in self.saved]
        return self.saved[Path(known[-1]).name]

    def _write_file(self) -> None:
        self.lab.shell(APP, f"mkdir -p {volume_of('photos')}; echo {int(self.home.clock.now())} > {FILE}; sync")

    def _read_file(self) -> str:
        return self.lab.shell(APP, f"cat {FILE} || true").strip()

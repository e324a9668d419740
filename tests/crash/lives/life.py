"""Plays one life. Each kind of step is a method of `Life`, which also checks what must hold after that step.

A life fails as soon as homelab breaks one of these rules:

- No command loses data or etcd's quorum, changes a foreign VM, or shows a secret.
- In a working cluster, no command fails after it has rolled a VM back or left one down.
- `--yes` does not remove the registries that the other computer has applied.
- The schedule repairs a single crash or hang within an hour, reports any other outage, and is silent about the laptop's
  work.
- `status` never calls a broken cluster healthy, and no error lasts 20 minutes while the newest message says "healthy
  again".
- Once the cluster has been down for 15 minutes of scheduled runs, an alert is open. After the recovery, a message says
  so.
- Once the schedule's host has been off for 31 minutes while its watcher has kept running, the owner has been alerted.
- One unchanged cause sends at most two urgent messages an hour, and six a day.
- An owner who only runs the printed commands reaches a healthy cluster within seven steps, after which the schedule
  sends its all-clear and is quiet.
"""

from __future__ import annotations

import json
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from itertools import pairwise
from pathlib import PurePosixPath
from typing import Any

from crash.lives.home import Home, set_key
from crash.lives.oracle import CONFIG_MAP, FIRST_NOTE, LATER_NOTE, Failure, Oracle, Said
from crash.lives.owner import follow_hints
from crash.lives.stage import Computer, Stage
from crash.lives.steps import DAY_S, HOSTS, INTERVAL_S, SCHEDULE_HOST, SCHEDULED_RUN, Shape, Step
from crash.processes import KILLED
from crash.soundness import unsound_members
from pvelab.lab import HOURLY_JOB, SeedFailed, dotenv_text
from support.quick_start import is_host_up
from support.watchers import read_uptimes

ALERT_RUNS = 9
REPAIR_RUNS = 12
"""A VM that is down must be reported or repaired within this many scheduled runs."""
WATCHER_WAIT_S = 21 * 60 + 2 * INTERVAL_S
HALF_AN_HOUR_AND_MORE_S = 1900
"""Longer than the delay after a scheduled run's failed attempt."""


class Skipped(Exception):
    """A step is not possible in the present state."""


def play(stage: Stage, shape: Shape, steps: Sequence[Step]) -> Failure | None:
    """Play a life, and return the first invariant that it breaks."""
    stage.clear(shape)
    played = 0
    try:
        life = Life(Home(stage, shape))
        life.begin()
        for step in steps:
            played += 1
            life.take(step)
        life.end()
    except Failure as failure:
        return replace(failure, played=played)
    return None


class Life:
    def __init__(self, home: Home) -> None:
        self.home, self.stage, self.lab = home, home.stage, home.lab
        self.oracle = Oracle(home)
        self.stage.on_time = self.oracle.watch
        self._pass_time = self.stage.arena.pass_time
        self._parked: set[str] = set()
        """The VMs that the owner has stopped."""
        self._broken: set[str] = set()
        """The VMs that have had an OS that does not boot, which may still be on an old disk."""
        self._down_at: dict[str, float] = {}
        """When each VM last crashed or hung."""
        self._full_disks: set[str] = set()
        self._image_count = 0
        self._watched_at = 0.0
        """When a scheduled run last had to give its watcher the alarm, or 0 if a `stop` may have lifted that."""

    def begin(self) -> None:
        """Create or join a cluster, put data on each node, and let the schedule see it."""
        self.oracle.secrets.append(self.lab.env["API_TOKEN"].rpartition("=")[2])
        created = self.oracle.homelab("" if self.home.shape.is_joined else "create-cluster")
        assert created.exit_code == 0, created.text
        token = self.lab.shell("vm1", "cat /var/lib/rancher/k3s/server/token")
        self.oracle.secrets.append(token.strip().rpartition(":")[2])
        config_map = json.dumps({"kind": "ConfigMap", "metadata": {"name": CONFIG_MAP, "namespace": "default"}})
        self.lab.shell("vm1", f"echo '{config_map}' | kubectl create -f -")
        for number in (1, 2, 3):
            self.lab.fault("pod-on", node=f"vm{number}", kind="local-path", pod=f"app-vm{number}")
            self.write(Step("write", number))
        if self.home.shape.is_quick_start:
            self._install_schedule()  # it takes a backup, which must have that data in case of a rollback
        self.home.update_laptop()
        self._pass_time(7200)
        self._run_schedule()

    def _install_schedule(self) -> None:
        host = self.stage.add_schedule_host()
        installed = self.oracle.homelab(f"schedule --on {SCHEDULE_HOST} --every {INTERVAL_S // 60} --yes")
        assert installed.exit_code == 0, installed.text
        self.home.use_schedule_of(host)
        token_file = self.home.read_scheduled_settings()["API_TOKEN_FILE"].removeprefix("~/")
        self.oracle.secrets.append((host.home / token_file).read_text().strip().rpartition("=")[2])

    def take(self, step: Step) -> None:
        """Let a step happen if it can, and check what must hold at any time."""
        self.stage.note(f"== {step}")
        try:
            getattr(self, step.kind)(step)
            self.stage.events[f"step {step.kind}"] += 1
        except Skipped as reason:
            self.stage.note(f"(skipped: {reason})")
        self._pass_time(60)
        self._parked -= self.home.list_working() - self.home.list_kept_off()
        self.oracle.check_files()
        self._check_dead_schedule_is_told()
        if step.kind != "schedule":
            self.oracle.check_status()

    def end(self) -> None:
        """The printed commands must lead to a cluster that is healthy, has nothing to do, and is quiet."""
        self.take(Step("heed"))
        if self.oracle.has_heard_of_repeated_hangs:  # that alert stays open for a day
            self._pass_time(DAY_S)
        for _ in range(8):  # time for an all-clear after a quiet hour, and for renewals that are due
            if self._run_schedule(HALF_AN_HOUR_AND_MORE_S).is_quiet and not self.oracle.has_open_alert:
                break
        for seconds in (INTERVAL_S, HALF_AN_HOUR_AND_MORE_S):
            if not (said := self._run_schedule(seconds)).is_quiet:
                raise Failure("noise", f"a scheduled run ends with {said}")
        if self.oracle.has_open_alert:
            raise Failure("no all-clear", "the last alert was never taken back")

    # --- The owner ----------------------------------------------------------------------------------------------------

    def command(self, step: Step) -> None:
        vms = self.home.read_vms()
        line = str(step.value).format(vm=step.vm, host=vms[step.vm]["node"] if step.vm in vms else HOSTS[1])
        was_working = self.home.is_everything_working()
        members = set(self.home.read_nodes())
        write_count = len(self.lab.writes)
        with self.oracle.keeping_registries(line, self.home.choose_env(step.is_on_laptop)):
            exit_code = self._run_command(line, step).exit_code
        if line.startswith("stop"):
            self._watched_at = 0
            self._parked |= self.home.list_kept_off()  # after a kill, the shutdown may still be under way
        elif line.startswith("delete-vm"):
            if exit_code in (0, KILLED) or step.vm not in self.home.read_vms():
                self.oracle.files = {key: text for key, text in self.oracle.files.items() if key[0] != step.vm}
        elif was_working and exit_code not in (0, KILLED) and not self._broken:
            starts = [write for write in self.lab.writes[write_count:] if write.path.endswith("/status/start")]
            was_rolled_back = len(starts) > len({start.path for start in starts})
            if was_rolled_back or members - self.home.list_working():
                raise Failure("needless outage", f"`homelab {line}` took a VM of a working cluster down, and failed")

    def _run_command(self, line: str, step: Step) -> Said:
        computer = self.home.laptop if step.is_on_laptop else self.home.main
        if line == SCHEDULED_RUN:
            self._require_scheduler()
            computer = self.home.scheduler
        self.home.update_laptop()
        if step.kill_at:
            said = self.oracle.observe(line, lambda: computer.run_until_killed(line, step.kill_at))
        elif step.schedule_at and self.home.is_scheduler_up():
            said = self._run_beside_schedule(computer, line, step.schedule_at)
        else:
            said = self.oracle.observe(line, lambda: computer.run(line))
        if step.is_on_laptop:
            self.home.update_main()
        return said

    def _run_beside_schedule(self, computer: Computer, line: str, wait_number: int) -> Said:
        """Run a command. A scheduled run in the middle of it must raise no alarm about that work."""
        was_calm = self._run_schedule(0).is_quiet and self.home.is_everything_working()
        results: list[tuple[int, str]] = []

        def run() -> tuple[int, str]:
            ended = computer.run(line, wait_number, run_schedule)
            for result in results:
                titles = [message.title for message in self.oracle.hear(SCHEDULED_RUN, *result).messages]
                if titles and was_calm:
                    raise Failure("false alarm", f"during `homelab {line}`, the schedule sends {titles}")
            return ended

        def run_schedule() -> None:
            results.append(self.home.scheduler.run_apart(SCHEDULED_RUN))

        return self.oracle.observe(line, run)

    def edit(self, step: Step) -> None:
        env = self.home.choose_env(step.is_on_laptop)
        if f"NODE_{step.number}=" not in env.read_text():
            raise Skipped(f"{step.vm} has no block")
        for setting in str(step.value).format(n=step.number, net=self.lab.network.prefix).split("; "):
            key, _, value = setting.partition("=")
            if dotenv_text({key: value}) in env.read_text() and "DISK_SIZE" not in key:  # a disk cannot shrink
                value = "4G" if "MEMORY" in key else ""
            set_key(env, key, value)
            if key == "K3S_REGISTRIES_FILE":
                self.oracle.envs_with_registries.add(env)

    def add_block(self, _step: Step) -> None:
        self.home.add_fourth_block()

    def write(self, step: Step) -> None:
        name, files = step.vm, self.oracle.files
        if name not in self.home.list_working():
            raise Skipped(f"{name} is down")
        text = f"written at {self.stage.arena.clock.now():.0f}"
        has_hourly_job = "scsi20" in self._find_vm(step)["config"]  # it copies /home to the data disk
        paths = (FIRST_NOTE, LATER_NOTE) if has_hourly_job else (LATER_NOTE,)
        notes = [path for path in paths if (name, path) not in files]
        for path in (f"/var/lib/rancher/k3s/storage/pvc-app-{name}-data/db", *notes[:1]):
            self._shell(name, f"mkdir -p {PurePosixPath(path).parent} && echo {text} > {path}")
            files[name, path] = text
        if FIRST_NOTE in notes:
            self._shell(name, HOURLY_JOB)  # the emulator has no cron

    def migrate(self, step: Step) -> None:
        self._qm("migrate", step, f"{step.value} --online --with-local-disks")

    def snapshot(self, step: Step) -> None:
        self._qm("snapshot", step, "before")

    def shutdown(self, step: Step) -> None:
        self._qm("shutdown", step)
        self._parked.add(step.vm)

    def heed(self, _step: Step) -> None:
        self.lab.clear_faults()
        self._pass_time(900)
        for name in self.home.list_disabled():  # the hints rightly leave such a VM alone
            set_key(self.home.main.env, f"NODE_ENABLED_{name.removeprefix('vm')}", "")
        self.stage.events[f"recovery in {follow_hints(self.oracle)} steps"] += 1
        enabled = self.home.list_enabled()
        if wrong := list(unsound_members(self.lab.snapshot(), set())) or sorted(enabled - self.home.list_ready()):
            raise Failure("false health", f"status is content, but: {wrong}")
        if cordoned := sorted(name for name in enabled if self.home.read_nodes()[name]["unschedulable"]):
            raise Failure("left cordoned", f"status is content, but {cordoned} takes no pods")
        self.oracle.check_cluster_data()

    # --- The schedule -------------------------------------------------------------------------------------------------

    def schedule(self, step: Step) -> None:
        self._require_scheduler()
        down = self.home.list_scheduled() - self.home.list_ready() - self._parked
        messages = []
        for _ in range(int(step.value)):
            messages += self._run_schedule().messages
            down -= self.home.list_ready()
        is_off_on_purpose = self._parked and not self.lab.vitals().has_quorum
        is_known = self.oracle.has_open_alert or is_off_on_purpose
        if int(step.value) >= ALERT_RUNS and down & set(self.home.read_nodes()) and not is_known:
            raise Failure("silence", f"{sorted(down)} was down for 45 minutes, without a repair or an alert")
        if messages:
            self.oracle.check_same_problems()

    def unattended(self, step: Step) -> None:
        """The first fault of the day in a healthy cluster must be repaired without the owner."""
        self._require_scheduler()
        is_first = self.stage.arena.clock.now() - self._down_at.get(step.vm, 0) > 2 * DAY_S
        is_looked_after = step.vm in self.home.list_scheduled() and "lock" not in self._find_vm(step)["config"]
        if not (is_first and is_looked_after and self.home.is_everything_working()):
            raise Skipped("the schedule need not repair it")
        if step.value == "harmful_power_cut":
            if self.home.read_scheduled_settings().get("HUNG_VM") != "rebuild":
                raise Skipped("the VM would keep its OS")
            self._pass_time(DAY_S)  # a VM is not rebuilt twice in a day
        if not self.oracle.homelab("status").is_healthy:
            raise Skipped("the cluster is not healthy")
        getattr(self, str(step.value))(step)
        for _ in range(REPAIR_RUNS):
            self._run_schedule()
            if step.vm in self.home.list_working():
                return
        raise Failure("no repair", f"{step.vm} is still down an hour after its {step.value}")

    def wait(self, step: Step) -> None:
        self._pass_time(int(step.value))
        self.oracle.check_same_problems()

    def _run_schedule(self, after_s: float = INTERVAL_S) -> Said:
        self._pass_time(after_s)
        said = self.oracle.run_schedule()
        errors = self._list_errors() if self.home.is_scheduler_up() else []
        if untold := self.oracle.phone.list_untold(errors, self.stage.arena.clock.now()):
            raise Failure("stale all-clear", f"the newest message says healthy again, but for 20 minutes {untold[0]}")
        if self.home.is_scheduler_up():
            self._check_outage_is_told(said)
            self._watched_at = 0 if self._parked else self.stage.arena.clock.now()
        return said

    def _check_dead_schedule_is_told(self) -> None:
        """The owner hears that the schedule's host has died, if the next host has kept running since the last runs."""
        if self.home.is_scheduler_up() or not self._watched_at:
            return
        settings = self.home.read_scheduled_settings()
        others = [name for name in HOSTS if name != SCHEDULE_HOST and name in settings.values()]
        if not (others and is_host_up(self.lab, others[0])):
            return
        booted_at, _ = read_uptimes(self.lab, others[0])
        _, died_at = read_uptimes(self.lab, SCHEDULE_HOST)
        if self._watched_at <= booted_at + INTERVAL_S or self.stage.arena.clock.now() - died_at < WATCHER_WAIT_S:
            return

        self.stage.events["judged dead schedule"] += 1
        if not self.oracle.is_silence_told():
            raise Failure("untold outage", "the schedule's host has been off for 31 minutes, and no alert is open")

    def _check_outage_is_told(self, said: Said) -> None:
        """The owner hears of an outage that they have not caused with `stop`, and of its end."""
        is_down = not (self.lab.vitals().has_quorum or self._parked)
        # An API that times out leaves every node Ready, and only the run's exit code shows it.
        is_whole = self.home.is_everything_working() and not self._full_disks and said.exit_code == 0
        self.stage.events["scheduled run during an outage"] += is_down
        now = self.stage.arena.clock.now()
        if untold := self.oracle.phone.judge_outage(is_down=is_down, is_whole=is_whole, now=now):
            raise Failure("untold outage", untold)
        judged = self.oracle.phone.judged
        self.stage.events["judged outage"] = judged.count(True)
        self.stage.events["judged recovery"] = list(pairwise(judged)).count((True, False))

    def _list_errors(self) -> list[str]:
        """Return what is wrong in the emulator, as far as every scheduled run checks it."""
        down = (self.home.list_scheduled() & set(self.home.read_nodes())) - self.home.list_ready() - self._parked
        if self._parked and not self.lab.vitals().has_quorum:
            down = set()
        return [*(f"{name} is down" for name in down), *(f"the disk of {name} is full" for name in self._full_disks)]

    def refill(self, step: Step) -> None:
        self._require_calm(step)
        for run_count in (3, 6):
            free_space = self.lab.lasting_fault("guest-disk-full", machine=step.vm)
            self._full_disks.add(step.vm)
            for _ in range(run_count):
                self._run_schedule()

            free_space()
            self._full_disks.clear()
            for _ in range(3):
                self._run_schedule()

    def flicker(self, step: Step) -> None:
        self._require_calm(step)
        for _ in range(6):
            self._fault("kubernetes-api")
            self._fault("on", do="error", command="*kubectl*", status=1, text="etcdserver: request timed out")
            self._run_schedule()
            self.lab.clear_faults()
            self._run_schedule()

    # --- Faults -------------------------------------------------------------------------------------------------------

    def crash(self, step: Step) -> None:
        self.lab.power_off(self._find_vm(step)["vmid"])
        self._down_at[step.vm] = self.stage.arena.clock.now()

    def hang(self, step: Step) -> None:
        self._fault("panic", machine=step.vm)
        self._down_at[step.vm] = self.stage.arena.clock.now()

    def broken_os(self, step: Step) -> None:
        self._break_os(step)
        self.crash(step)

    def lost_database(self, step: Step) -> None:
        """With fewer than three live servers, this could lose data that no tool can bring back."""
        servers = self.lab.vitals().live_voters
        if step.vm not in servers or len(servers) < 3:
            raise Skipped("it is not one of three live servers")
        self._shell(step.vm, "systemctl stop k3s; rm -rf /var/lib/rancher/k3s/server/db/etcd")
        self._shell(step.vm, "systemctl start --no-block k3s")

    def outage(self, step: Step) -> None:
        vms = self.home.read_vms()
        self._fault("node-down", node=vms[step.vm]["node"] if step.vm in vms else HOSTS[1])

    def reboot(self, step: Step) -> None:
        self.outage(step)
        self._pass_time(90)
        self.mend(step)

    def power_cut(self, step: Step) -> None:
        for host in HOSTS:
            with suppress(Skipped):
                self._fault("node-down", node=host)
        self._pass_time(600)
        self.mend(step)

    def harmful_power_cut(self, step: Step) -> None:
        self._break_os(step)
        self.power_cut(step)
        self._down_at[step.vm] = self.stage.arena.clock.now()

    def mend(self, _step: Step) -> None:
        self.lab.clear_faults()
        self._pass_time(120)

    def vzdump(self, step: Step) -> None:
        vmid = self._find_vm(step)["vmid"]
        self._fault("slow-tasks", kind="vzdump", seconds=300)
        self._fault("backup-begins", vmid=vmid)

    def lock(self, step: Step) -> None:
        self._qm("set", step, "--lock backup")

    def new_image(self, _step: Step) -> None:
        self._image_count += 1
        self.lab.lasting_fault("image-renewed", days=self._image_count)

    # --- What may be impossible ---------------------------------------------------------------------------------------

    def _require_scheduler(self) -> None:
        if not self.home.is_scheduler_up():
            raise Skipped("the schedule's host is off")

    def _require_calm(self, step: Step) -> None:
        self._require_scheduler()
        if not (step.vm in self.home.list_scheduled() and self.home.is_everything_working()):
            raise Skipped("the cluster has other problems")

    def _find_vm(self, step: Step) -> dict[str, Any]:
        vms = self.home.read_vms()
        if step.vm not in vms:
            raise Skipped(f"{step.vm} does not exist")
        return vms[step.vm]

    def _break_os(self, step: Step) -> None:
        self._find_vm(step)
        self.lab.lasting_fault("broken-system", vm=step.vm)
        self._broken.add(step.vm)

    def _qm(self, verb: str, step: Step, options: str = "") -> None:
        vm = self._find_vm(step)
        self._shell(vm["node"], f"qm {verb} {vm['vmid']} {options}")

    def _shell(self, machine: str, line: str) -> None:
        try:
            self.lab.shell(machine, line)
        except (KeyError, SeedFailed) as error:
            raise Skipped(repr(error)) from error

    def _fault(self, name: str, **options: object) -> None:
        try:
            self.lab.fault(name, **options)
        except (KeyError, ValueError, SeedFailed) as error:
            raise Skipped(repr(error)) from error

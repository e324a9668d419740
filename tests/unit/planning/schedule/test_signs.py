"""Which signs of a person at work hold back which steps of a scheduled run."""

import pytest

from homelab.errors import Problem
from homelab.model import Action, Facts, Guard, K3sFacts, PreservedSettings, Rebuild, Rule, TaskRow, Verdict
from homelab.model.downtime import Downtime
from homelab.model.settings import ApiToken, Operation, Request, Secret, StoppedVm, VmRequest
from homelab.planning.planner import plan
from homelab.planning.schedule.signs import K3sService, ScheduledStep, Sign, VmActivity, find_reason_to_leave_alone
from support.changes import replace
from unit.builders import (
    LONG_UP,
    NOW,
    OTHER_UUID,
    PAUSED,
    STOPPED,
    agent_node,
    config,
    k3s_cluster,
    k3s_node,
    node_facts,
    past,
    stopped,
    vm,
)


def task(kind, token_id=""):
    return TaskRow("UPID:", kind, "107", "root@pam", 1_600_000, None, "", token_id)


def after(kind, token_id="", **changes):
    """The power history of a VM whose last task was of this kind."""
    return replace(LONG_UP, last_power_task=task(kind, token_id), **changes)


def scheduled(*nodes, vms=None, **policy):
    settings = config(*(node.config for node in nodes), request=Request(vms=vms or {}, is_unattended=True), **policy)
    return replace(settings, api=replace(settings.api, token=ApiToken("root@pam", "homelab", Secret("canary"))))


RUNNING = node_facts(Verdict.HEALTHY, vm(), is_changeable=True)
SECOND = node_facts(Verdict.HEALTHY, vm({"smbios1": f"uuid={OTHER_UUID}"}, node="pve2", vmid=108), number=2)
SERVER = k3s_node("k3s-vm-pve1")
CORDONED = k3s_cluster(SERVER._replace(is_cordoned=True))
MARKED = {"is_cordoned": True, "has_marked_cordon": True}
CORDONED_SECOND = k3s_node("k3s-vm-pve2", system_uuid=OTHER_UUID, is_cordoned=True)
REBUILD = Rebuild(NOW, "scsi0", "local-zfs:vm-107-disk-0", was_running=True)

SCENES = {
    "homelab-stop": (Sign.SHUT_DOWN, VmActivity(stopped(stopped_at=NOW))),
    "shutdown": (Sign.SHUT_DOWN, VmActivity(stopped(power=after("qmshutdown")))),
    "lock": (Sign.LOCK, VmActivity(RUNNING._replace(vm=vm(lock="backup")))),
    "task": (Sign.TASK, VmActivity(RUNNING, tasks=[task("qmmove")])),
    "console": (Sign.CONSOLE, VmActivity(RUNNING, tasks=[task("vncproxy")])),
    "cordon": (Sign.CORDON, VmActivity(RUNNING, CORDONED)),
    "k3s-stopped": (
        Sign.K3S_STOPPED,
        VmActivity(RUNNING, services=[K3sService("k3s", is_stopped=True, is_disabled=False)]),
    ),
    "k3s-disabled": (
        Sign.K3S_STOPPED,
        VmActivity(RUNNING, services=[K3sService("k3s", is_stopped=False, is_disabled=True)]),
    ),
    "other-server": (Sign.OTHER_SERVER_CORDONED, VmActivity(RUNNING, k3s_cluster(SERVER, CORDONED_SECOND), [SECOND])),
}
TABLE = """
step     homelab-stop shutdown lock  task  console cordon k3s-stopped k3s-disabled other-server
START    waits        waits    waits waits -       waits  -           -            -
REBUILD  waits        waits    waits waits -       waits  -           -            -
FINISH   waits        waits    waits waits -       -      -           -            -
RESET    waits        waits    waits waits waits   waits  -           -            -
THAW     waits        waits    -     waits -       -      -           -            -
MOUNT    waits        waits    waits waits -       -      waits       waits        -
RENEW    waits        waits    waits waits -       waits  waits       waits        waits
UPDATE   waits        waits    waits waits -       waits  waits       waits        waits
CHANGE   waits        waits    waits waits -       -      -           -            -
PROBE    waits        waits    waits waits -       -      -           -            -
"""
HEADER, *ROWS = (line.split() for line in TABLE.strip().splitlines())
CELLS = {(row[0], name): cell for row in ROWS for name, cell in zip(HEADER[1:], row[1:], strict=True)}


def find_sign(step, activity, **policy):
    reason = find_reason_to_leave_alone(step, activity, scheduled(**policy))
    return reason and reason.sign


@pytest.mark.parametrize("name", SCENES)
@pytest.mark.parametrize("step", ScheduledStep, ids=lambda step: step.name)
def test_step_against_sign(step, name):
    sign, activity = SCENES[name]

    assert find_sign(step, activity) is (sign if CELLS[step.name, name] == "waits" else None)
    assert find_reason_to_leave_alone(step, activity, config()) is None, "a manual run is never held back"


def test_table_has_every_sign():
    assert {sign for sign, _ in SCENES.values()} == set(Sign)


@pytest.mark.parametrize(
    "activity",
    [
        pytest.param(VmActivity(RUNNING, k3s_cluster(SERVER)), id="healthy"),
        pytest.param(VmActivity(node_facts(Verdict.ABSENT), CORDONED), id="no-vm"),
        pytest.param(VmActivity(stopped()), id="crashed"),
        pytest.param(VmActivity(stopped(power=after("qmshutdown", host_boot_time=2_000_000))), id="host-rebooted"),
        pytest.param(VmActivity(RUNNING._replace(downtime=Downtime(NOW, stays_off=True))), id="started-after-stop"),
        pytest.param(VmActivity(stopped(power=after("qmstop", "homelab")), CORDONED), id="own-stop-and-cordon"),
        pytest.param(
            VmActivity(stopped(power=after("qmstop"), past=past(unfinished_rebuild=REBUILD))), id="own-rebuild-over-ssh"
        ),
        pytest.param(VmActivity(stopped(power=after("qmstop"), downtime=Downtime(NOW))), id="own-restart-over-ssh"),
        pytest.param(
            VmActivity(stopped(power=after("qmstop"), past=past(replacing=PreservedSettings(107)))), id="replaced"
        ),
        pytest.param(VmActivity(node_facts(Verdict.PAUSED, vm(**PAUSED), power=after("qmpause"))), id="first-pause"),
        pytest.param(VmActivity(RUNNING._replace(past=past(has_cordoned=True)), CORDONED), id="own-cordon"),
        pytest.param(
            VmActivity(RUNNING._replace(downtime=Downtime(NOW, owns_cordon=True)), CORDONED), id="noted-cordon"
        ),
        pytest.param(VmActivity(stopped(), k3s_cluster(SERVER._replace(**MARKED))), id="marked-cordon"),
        pytest.param(
            VmActivity(RUNNING, k3s_cluster(SERVER, CORDONED_SECOND._replace(**MARKED))), id="marked-on-another"
        ),
        pytest.param(
            VmActivity(RUNNING, services=[K3sService("k3s", is_stopped=False, is_disabled=False)]), id="k3s-runs"
        ),
        pytest.param(
            VmActivity(RUNNING, k3s_cluster(agent_node("k3s-vm-pve1"), CORDONED_SECOND)), id="agent-beside-server"
        ),
        pytest.param(
            VmActivity(RUNNING, k3s_cluster(SERVER, agent_node("other", system_uuid=OTHER_UUID, is_cordoned=True))),
            id="server-beside-agent",
        ),
        pytest.param(
            VmActivity(RUNNING, k3s_cluster(SERVER, CORDONED_SECOND), [SECOND._replace(past=past(has_cordoned=True))]),
            id="own-cordon-on-other-server",
        ),
    ],
)
def test_scene_without_a_person_holds_nothing_back(activity):
    assert [step for step in ScheduledStep if find_sign(step, activity)] == []


@pytest.mark.parametrize(
    ("activity", "words"),
    [
        (SCENES["console"][1], "root@pam has had its console open since"),
        (SCENES["lock"][1], "locked (backup)"),
        (SCENES["task"][1], "task is running on it (qmmove)"),
        (SCENES["cordon"][1], "cordoned"),
        (VmActivity(RUNNING, tasks=None), "tasks cannot be read"),
    ],
)
def test_reason_against_a_reset_names_the_sign(activity, words):
    assert words in find_reason_to_leave_alone(ScheduledStep.RESET, activity, scheduled()).why


@pytest.mark.parametrize(("is_starved", "sign"), [(False, Sign.CORDON), (True, None)])
def test_remembered_cordon_does_not_protect_a_vm_that_is_out_of_memory(is_starved, sign):
    node = RUNNING._replace(past=past(was_cordoned=True), is_starved=is_starved)
    down = K3sFacts(is_wanted=True, problem=Problem("cannot query k3s"))

    assert find_sign(ScheduledStep.RESET, VmActivity(node, down)) is sign
    assert find_sign(ScheduledStep.RESET, VmActivity(node, CORDONED)) is Sign.CORDON


def test_remembered_cordon_counts_only_while_k3s_is_down_and_its_reason_needs_no_kubectl():
    node = stopped(past=past(was_cordoned=True))
    down = K3sFacts(is_wanted=True, problem=Problem("cannot query k3s"))

    reason = find_reason_to_leave_alone(ScheduledStep.START, VmActivity(node, down), scheduled())

    assert (reason.sign, "kubectl" in reason.why) == (Sign.CORDON, False)
    assert find_sign(ScheduledStep.START, VmActivity(node, k3s_cluster(SERVER))) is None
    assert find_sign(ScheduledStep.START, VmActivity(stopped(), down)) is None


def test_server_outside_env_counts_as_another_server():
    activity = VmActivity(RUNNING, k3s_cluster(SERVER, CORDONED_SECOND))

    assert find_sign(ScheduledStep.RENEW, activity) is Sign.OTHER_SERVER_CORDONED


@pytest.mark.parametrize(
    "activity", [SCENES["shutdown"][1], VmActivity(stopped(), CORDONED)], ids=["shutdown", "cordon"]
)
def test_stopped_vm_start_overrides_the_sign(activity):
    assert find_sign(ScheduledStep.START, activity, stopped_vm=StoppedVm.START) is None


# --- the plan asks ----------------------------------------------------------------------------------------------------

NO_CORDON = k3s_cluster(SERVER)
CRASHED = [stopped(number, {"smbios1": f"uuid={OTHER_UUID}"}) for number in (2, 3)]
SHUT_DOWN = after("qmshutdown")


@pytest.mark.parametrize(
    ("node", "others", "k3s"),
    [
        pytest.param(stopped(power=SHUT_DOWN), CRASHED, NO_CORDON, id="shutdown-beside-two-crashes"),
        pytest.param(stopped(), CRASHED, CORDONED, id="cordon-beside-two-crashes"),
        pytest.param(stopped(power=replace(LONG_UP, host_boot_time=2_000_000)), [SECOND], CORDONED, id="cordon-reboot"),
        pytest.param(
            stopped(values={"onboot": ""}, power=after("qmshutdown", host_uptime_s=60)),
            [SECOND],
            NO_CORDON,
            id="shutdown-just-after-the-hosts-boot",
        ),
        pytest.param(
            stopped(power=SHUT_DOWN, guards=(Guard("it has snapshots", ""),)), [SECOND], NO_CORDON, id="guard"
        ),
    ],
)
def test_plan_leaves_a_vm_off_whichever_rule_would_start_it(node, others, k3s):
    decided = plan(scheduled(node, *others), Facts((node, *others), k3s)).nodes[0]

    assert (decided.action, decided.rule, decided.problem) == (Action.KEEP, Rule.PARKED, None)


@pytest.mark.parametrize(
    ("node", "k3s", "action"),
    [
        (node_facts(Verdict.UNFINISHED, vm(**STOPPED), power=SHUT_DOWN), NO_CORDON, Action.NOTHING),
        (
            node_facts(Verdict.UNFINISHED, vm(lock="backup"), past=past(unfinished_rebuild=REBUILD)),
            NO_CORDON,
            Action.NOTHING,
        ),
        (node_facts(Verdict.UNFINISHED, vm(**STOPPED), past=past(unfinished_rebuild=REBUILD)), CORDONED, Action.FINISH),
        (stopped(downtime=Downtime(NOW)), CORDONED, Action.START),
    ],
    ids=["shut-down", "locked", "cordoned-rebuild", "cordoned-restart"],
)
def test_plan_finishes_interrupted_work_in_spite_of_a_cordon_only(node, k3s, action):
    assert plan(scheduled(node, SECOND), Facts((node, SECOND), k3s)).nodes[0].action is action


@pytest.mark.parametrize(("k3s", "is_renewed"), [(NO_CORDON, True), (CORDONED, False)])
def test_plan_of_a_renewal_asks_again(k3s, is_renewed):
    settings = scheduled(RUNNING, vms={1: VmRequest(Operation.RENEW)})

    assert plan(settings, Facts((RUNNING,), k3s)).nodes[0].is_write is is_renewed

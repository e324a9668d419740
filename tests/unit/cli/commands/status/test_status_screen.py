"""What `status` leaves out, so that the cause stays on the screen. `scripts/bench --agreement` measures its height."""

import re

import pytest

from homelab.assessment.status.rows import StatusRow
from homelab.assessment.status.snapshot import StatusSnapshot
from homelab.cli.commands.status.screen import print_status
from homelab.errors import REPAIR_STEP, Problem, join_hints, run_hint
from homelab.guest.access.login import describe_console
from homelab.health_checker.findings.cluster_backup_status import ClusterBackupStatus
from homelab.model import Severity
from homelab.model.assessment import Assessment, Cause, CauseKind, Recovery
from homelab.model.health import Health, HealthFinding, HealthKind
from homelab.planning.advice.k3s_log import suggest_log
from homelab.planning.servers.virtual_ip import VirtualIpPlan
from homelab.report import Report
from homelab.runtime.invocation import command
from homelab.vm_manager.virtual_ip.summary import VirtualIpStatus
from unit.builders import NOW, k3s_cluster, k3s_node, vm

HUNG = Cause(CauseKind.VM_HUNG, ("vm1",), "vm1 hangs.", "Restart it.", ("pve1",))
DOWN = Cause(CauseKind.CLUSTER_DOWN, ("cluster",), "The cluster is down.")
TWO_SERVERS = Problem("two servers are too few", "either stops etcd", "Add a third.")
STALE_LOCK = Problem("a lock is stale", "its backup has ended", "Unlock the VM.")
NO_NAS = Problem("the backups would be lost with pve1", "it has every server", "Use a share.")
LOG = suggest_log("vm1", "k3s")
CONSOLE = describe_console(vm({"serial0": "socket"}))


@pytest.fixture
def show(capsys, tmp_path):
    def print_screen(*causes, shows_details=False, findings=(), **fields):
        status = StatusSnapshot(
            (StatusRow("pve1", "Ready", "", is_in_desired_state=False),),
            k3s_cluster(k3s_node("vm1")),
            (TWO_SERVERS, STALE_LOCK),
            NOW,
            assessment=Assessment(causes, health=Health(tuple(findings))),
            cluster_backup=ClusterBackupStatus(tmp_path, None),
            backup_advice=NO_NAS,
            standing_warnings=(TWO_SERVERS,),
        )
        print_status(status._replace(**fields), Report(), shows_details=shows_details)
        return "".join(capsys.readouterr())

    return print_screen


def test_cause_leaves_standing_advice_to_the_details_and_gives_a_further_problem_one_line(show):
    screen = show(HUNG)

    assert screen.startswith("vm1 hangs.\n  Restart it.\n\nHOST ")
    assert [line.split()[0] for line in screen.splitlines()[-4:]] == ["Cluster", "Self-repair", "Add", "warning:"]
    assert screen.endswith(f"\nAdd --details to see more.\nwarning: {STALE_LOCK.what}\n")


def test_outage_is_not_repeated_below_the_table(show):
    down = k3s_cluster()._replace(problem=Problem("cannot query k3s"))

    assert "Cluster " not in show(DOWN, k3s=down)
    assert "Cluster        does not respond" in show(DOWN, k3s=down, shows_details=True)


def test_node_without_a_row_is_named_beside_a_cause(show):
    outside = Cause(CauseKind.NODE_NOT_READY, ("pi",), "pi is not Ready.", "Describe it.", severity=Severity.WARNING)

    assert "\npi is not Ready.\nCluster " in show(HUNG, outside)


@pytest.mark.parametrize(("subject", "has_summary"), [("nuc,pi", False), ("two-servers", True)])
def test_warning_about_a_down_server_replaces_its_remark_and_the_summary(show, subject, has_summary):
    outside = Cause(CauseKind.NODE_NOT_READY, ("pi",), "pi is not Ready.", "Describe it.", severity=Severity.WARNING)
    finding = HealthFinding(
        HealthKind.REDUNDANCY, subject, Severity.WARNING, Problem("no server to spare", "", "Look.")
    )

    screen = show(outside, findings=[finding], warnings=[finding.problem])

    assert screen.endswith("warning: no server to spare\n  Look.\n")
    assert (outside.text in screen) is has_summary
    assert ("Cluster state " in screen) is has_summary


def test_hint_that_two_causes_share_is_printed_once(show):
    full = HUNG._replace(text="A disk is full.", cure="See what fills it.\nEnlarge it.")

    screen = show(full, HUNG._replace(text="k3s exits.", cure="Enlarge it."))

    assert screen.startswith("A disk is full.\n  See what fills it.\nk3s exits.\n  Enlarge it.\n\n")


READ_ONLY = HealthFinding(HealthKind.DISK_READ_ONLY, "vm1", Severity.WARNING, Problem("cannot write", "", "Restart."))
NO_BACKUP = HealthFinding(HealthKind.SCHEDULE_FAILS, "vm1", Severity.WARNING, Problem("no backup", "", "Retry."))
LESSER = Cause(READ_ONLY.kind, ("vm1",), "", severity=Severity.WARNING, warning=READ_ONLY.problem)


@pytest.mark.parametrize(
    ("causes", "findings", "shown"),
    [
        pytest.param([], [NO_BACKUP], ["no backup", "a twin runs"], id="the schedule has failed"),
        pytest.param([LESSER], [], ["cannot write", "a twin runs"], id="a lesser cause"),
        pytest.param([HUNG, LESSER], [NO_BACKUP], ["no backup", "cannot write", "a twin runs"], id="beside a headline"),
    ],
)
def test_warnings_that_matter_now_replace_the_summary(show, causes, findings, shown):
    twin = Problem("a twin runs")
    warnings = (TWO_SERVERS, *(one.problem for one in findings), *(one.warning for one in causes if one.warning), twin)

    screen = show(*causes, findings=findings, warnings=warnings, urgent_warnings=[twin])

    assert re.findall("warning: (.*)", screen) == shown
    assert "Cluster state " not in screen


def test_urgent_warning_keeps_its_cure_since_it_may_explain_the_headline(show):
    assert show(HUNG, urgent_warnings=[STALE_LOCK]).endswith(f"warning: {STALE_LOCK}\n  {STALE_LOCK.cure}\n")


def test_healthy_cluster_gives_a_standing_precaution_one_line_and_a_new_problem_its_cure(show):
    screen = show()

    assert f"               {NO_NAS.what}\nSelf-repair" in screen
    assert screen.endswith(f"warning: {TWO_SERVERS.what}\nwarning: {STALE_LOCK}\n  {STALE_LOCK.cure}\n")


@pytest.mark.parametrize("causes", [(), (HUNG._replace(cure=join_hints(HUNG.cure, LOG), details="Or restore it."),)])
def test_details_have_whatever_has_left_the_screen(show, causes):
    screen = show(*causes, shows_details=True)

    expected = [*TWO_SERVERS, *STALE_LOCK, *NO_NAS, "Cluster state ", "Settings "]
    expected += ["journalctl", "Or restore it."] if causes else []
    assert [words for words in expected if words not in screen] == []
    assert "--details" not in screen


@pytest.mark.parametrize("shows_details", [False, True])
def test_warning_points_to_the_details_unless_they_are_shown(show, shows_details):
    cure = join_hints("Add a disk.", run_hint("To see how to add a job, run:", command("status --details")))

    screen = show(warnings=(Problem("there is no backup", "", cure),), shows_details=shows_details)

    assert ("Add a disk." in screen, "status --details" in screen) == (True, not shows_details)


@pytest.mark.parametrize(
    ("cure", "best"),
    [
        pytest.param(join_hints("Correct the flag.", LOG), "Correct the flag.", id="the log adds nothing to a cure"),
        pytest.param(LOG, LOG, id="only the log can tell"),
        pytest.param(join_hints("Wait.", CONSOLE, "Or rebuild."), "Wait.\nOr rebuild.", id="a cure after the console"),
        pytest.param("Trust it.\nAlternatively, edit a file.", "Trust it.", id="a second way"),
    ],
)
def test_closer_look_is_offered_only_if_no_cure_is_known(show, cure, best):
    printed = show(HUNG._replace(cure=cure)).partition("\n\n")[0]

    assert printed.split() == f"{HUNG.text} {best}".split()


@pytest.mark.parametrize("last_step", ["2. Restore it:", REPAIR_STEP])
def test_procedure_comes_last_since_it_may_be_higher_than_the_terminal(show, last_step):
    lost = Cause(CauseKind.VM_MISSING, ("vm2",), "vm2 is lost.", run_hint(last_step, "do it"))

    screen = show(lost, HUNG, warnings=())

    assert screen.startswith("HOST ")
    assert screen.endswith(f"more.\n\nvm1 hangs.\n  Restart it.\nvm2 is lost.\n  {last_step}\n    do it\n")


def test_report_of_the_schedule_that_repeats_a_cause_is_left_out(show):
    assessment = Assessment((HUNG,), repeated_reports=(STALE_LOCK,))

    assert "warning" not in show(assessment=assessment)


@pytest.mark.parametrize(("ready_nodes", "is_shown"), [(2, True), (3, False)])
def test_holder_of_the_virtual_ip_matters_while_a_node_is_down(show, ready_nodes, is_shown):
    virtual_ip = VirtualIpStatus(VirtualIpPlan("10.0.0.9"), None, (Problem("it is held by vm2"),))
    assessment = Assessment((HUNG,), ready_nodes=ready_nodes, total_nodes=3)

    assert ("it is held by vm2" in show(assessment=assessment, virtual_ip=virtual_ip)) is is_shown


POINTER = run_hint("If pve2 is gone for good, run:", "homelab recover")
RECOVERY = Recovery(("vm2",), (), "", "", POINTER, has_copy=True, may_return=True)
OFFLINE = Cause(CauseKind.HOST_OFFLINE, ("pve2",), "pve2 is offline.", "Check the power.")
COPY = Cause(CauseKind.VM_COPY, ("vm2",), "The NAS may have vm2.", POINTER)
NO_QUORUM = Cause(CauseKind.PROXMOX_QUORUM, ("cluster",), "Proxmox has no quorum.")


@pytest.mark.parametrize("has_copy", [True, False])
def test_offline_host_gets_its_copy_and_one_command_on_a_terminal(show, monkeypatch, has_copy):
    monkeypatch.setattr(Report, "is_terminal", True)

    screen = show(assessment=Assessment((HUNG, OFFLINE, COPY), recovery=RECOVERY._replace(has_copy=has_copy)))

    assert screen.startswith(f"vm1 hangs.\n  Restart it.\npve2 is offline.\n  Check the power.\n{COPY.text}\n")
    assert screen.count("homelab recover\n") == 1


@pytest.mark.parametrize(
    ("is_terminal", "shows_details", "causes", "recovery"),
    [
        pytest.param(False, False, (OFFLINE, COPY), RECOVERY, id="in a pipe"),
        pytest.param(True, True, (OFFLINE, COPY), RECOVERY, id="in the details"),
        pytest.param(
            True, False, (OFFLINE, COPY), RECOVERY._replace(may_return=False), id="power alone would not help"
        ),
        pytest.param(True, False, (COPY,), RECOVERY, id="Proxmox no longer lists the host"),
    ],
)
def test_command_that_recovers_a_loss_is_always_printed(
    show, monkeypatch, is_terminal, shows_details, causes, recovery
):
    monkeypatch.setattr(Report, "is_terminal", is_terminal)

    screen = show(assessment=Assessment(causes, recovery=recovery), warnings=(), shows_details=shows_details)

    assert "The NAS may have vm2.\n  If pve2 is gone for good, run:\n    homelab recover\n" in screen


@pytest.mark.parametrize(
    ("cause", "fields", "is_offered"),
    [
        pytest.param(OFFLINE, {}, True, id="its host is dead"),
        pytest.param(OFFLINE, {"is_schedule_silent": False}, False, id="it answers"),
        pytest.param(OFFLINE, {"suggested_host": ""}, False, id="its host is up"),
        pytest.param(DOWN, {"k3s": k3s_cluster()._replace(problem=Problem("down"))}, False, id="k3s comes first"),
        pytest.param(OFFLINE._replace(is_exclusive=True), {}, False, id="a recovery comes first"),
        pytest.param(NO_QUORUM, {}, False, id="Proxmox could not create its token"),
    ],
)
def test_row_of_the_schedule_says_how_to_move_it(show, cause, fields, is_offered):
    screen = show(cause, **{"is_schedule_silent": True, "suggested_host": "pve3"} | fields)

    assert ("schedule --on pve3" in screen) is is_offered

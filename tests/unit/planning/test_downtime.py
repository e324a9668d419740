"""What follows from the record of a stop or a restart."""

import pytest

from homelab.errors import Problem
from homelab.model import Action, Facts, K3sFacts, PowerHistory, Rule, TaskRow, Verdict, VmConfig
from homelab.model.downtime import Downtime, SpareDisk
from homelab.model.settings import Request, StoppedVm
from homelab.planning.downtime import (
    describe_outage,
    has_booted_since_stop,
    has_stop_until_boot,
    hide_tag_of_stop,
    note_downtime,
)
from homelab.state import vm_notes
from homelab.vm_manager import plan
from unit.builders import (
    agent_node,
    config,
    facts,
    k3s_cluster,
    k3s_node,
    node_config,
    node_facts,
    servers,
    stopped,
    vm,
)

STOP = 'homelab: stopped on purpose since 2026-01-02T03:04:05Z {"cordon": true}'
RESTART = 'homelab: restarting since 2026-01-02T03:04:05Z {"previous": {"memory": "4096"}}'
DAMAGED = 'homelab: restarting since 2026-01-02T03:04:05Z {"previous": 3}'


def test_record_is_read_back_and_leaves_the_users_notes_alone():
    downtime = Downtime(1e9, False, "boot", True, True, {"args": 'a "b"\n'}, {"cores": ""}, {"scsi1": "x:3"}, True)
    spares = (SpareDisk("scsi1", "x:3", "x:vm-100-disk-2", "3G", 1e9),)
    record = vm_notes.read(VmConfig({"description": "mine"}))._replace(downtime=downtime, spare_disks=spares)

    stored = vm_notes.read(VmConfig({"description": vm_notes.render_notes(record)}))

    assert (stored.downtime, stored.spare_disks) == (downtime, spares)
    assert vm_notes.render_notes(stored._replace(downtime=None, spare_disks=())) == "mine"


@pytest.mark.parametrize("stopped_vm", StoppedVm)
@pytest.mark.parametrize("is_unattended", [False, True])
@pytest.mark.parametrize(("notes", "action"), [(STOP, Action.KEEP), (RESTART, Action.START), (DAMAGED, Action.START)])
def test_no_policy_rebuilds_a_vm_with_a_record(notes, action, is_unattended, stopped_vm):
    node = stopped(values={"description": notes})
    settings = config(node.config, request=Request(is_unattended=is_unattended), stopped_vm=stopped_vm)

    (planned,) = plan(settings, note_downtime(facts(node))).nodes

    assert (planned.action, planned.problem) == (action, None)


STOPPED_AT = vm_notes.read(VmConfig({"description": STOP})).downtime.since
SHUTDOWN = TaskRow("UPID", "qmshutdown", "107", "root@pam", 1200, 1210, "OK")


@pytest.mark.parametrize(
    ("notes", "onboot", "is_until_boot"),
    [(STOP, "1", True), (STOP, "0", False), (RESTART, "1", False), ("", "1", False)],
)
def test_boot_of_the_host_ends_only_the_stop_of_a_vm_that_starts_with_it(notes, onboot, is_until_boot):
    assert has_stop_until_boot(vm({"description": notes, "onboot": onboot})) is is_until_boot


@pytest.mark.parametrize(
    ("power", "has_booted"),
    [
        pytest.param(PowerHistory(host_uptime_s=3590), True, id="booted after the stop"),
        pytest.param(PowerHistory(host_uptime_s=3610), False, id="booted before the stop"),
        pytest.param(PowerHistory(), False, id="uptime unknown"),
        pytest.param(
            PowerHistory(3590, host_boot_time=1000, last_power_task=SHUTDOWN),
            False,
            id="the clock of the machine that stopped it is behind",
        ),
    ],
)
def test_stop_lasts_unless_the_host_is_known_to_have_booted_since(power, has_booted):
    assert has_booted_since_stop(vm({"description": STOP}), power, STOPPED_AT + 3600) is has_booted


@pytest.mark.parametrize(
    ("fields", "uptime_s", "action", "rule"),
    [
        pytest.param('{"tag": true}', 540, Action.KEEP, Rule.GRACE, id="Proxmox may still start it"),
        pytest.param('{"tag": true}', 660, Action.START, Rule.POWER_CUT, id="Proxmox has not started it"),
        pytest.param("{}", 660, Action.KEEP, Rule.CHOICE, id="the tag is the user's"),
    ],
)
def test_vm_whose_stop_has_ended_is_planned_like_any_other_after_a_boot(fields, uptime_s, action, rule):
    notes = f"homelab: stopped on purpose since 2026-01-02T03:04:05Z {fields}"
    node = stopped(values={"description": notes, "tags": "homelab;homelab-keep", "onboot": "1"})
    node = node._replace(vm=hide_tag_of_stop(node.vm), has_stop_ended=True, power=PowerHistory(uptime_s))

    (planned,) = plan(config(node.config, request=Request(is_unattended=True)), note_downtime(facts(node))).nodes

    assert (planned.action, planned.rule, planned.facts.is_stopped_on_purpose) == (action, rule, False)


@pytest.mark.parametrize(("second_mark", "may_be_off"), [(1.0, True), (None, False)])
def test_host_may_be_off_only_if_all_of_its_vms_are_marked(second_mark, may_be_off):
    nodes = (node_facts(Verdict.UNREACHABLE), node_facts(Verdict.UNREACHABLE, config=node_config(2, name="pve1")))
    cluster = k3s_cluster(agent_node("k3s-vm-pve1", stopped_at=1.0), agent_node("k3s-vm-pve2", stopped_at=second_mark))

    assert [node.may_be_off for node in note_downtime(Facts(nodes, cluster)).nodes] == [may_be_off] * 2


@pytest.mark.parametrize(
    ("members", "is_outage"),
    [
        ([k3s_node("this")], True),
        ([k3s_node("this", is_etcd=False, is_etcd_voter=False)], True),
        ([k3s_node("this"), *servers(1)], True),
        ([k3s_node("this"), *servers(2)], False),
        ([k3s_node("this"), *servers(2, is_ready=False)], True),
        ([k3s_node("this"), *servers(2, stopped_at=1.0)], True),
        ([k3s_node("this"), *servers(4, is_ready=False)], False),
        ([agent_node("this"), *servers(1)], False),
    ],
)
def test_confirmation_is_needed_only_for_the_quorum_or_the_only_server(members, is_outage):
    node = node_facts(Verdict.HEALTHY, vm())

    assert bool(describe_outage([node], Facts((node,), K3sFacts(is_wanted=True, nodes=tuple(members))))) == is_outage


@pytest.mark.parametrize("others", [[], servers(1)], ids=["only server", "no quorum"])
@pytest.mark.parametrize("notes", ["", "homelab: virtual IP 192.0.2.50, router ID 50, set up on local:vm-107-disk-0"])
def test_outage_names_the_address_of_the_apps_if_there_is_one(others, notes):
    node = node_facts(Verdict.HEALTHY, vm({"description": notes}))

    outage = describe_outage([node], Facts((node,), K3sFacts(is_wanted=True, nodes=(k3s_node("this"), *others))))

    assert outage.endswith(". Your apps also stop answering at the virtual IP 192.0.2.50.") is bool(notes)


BLIND = K3sFacts(is_wanted=True, problem=Problem("cannot query k3s"))
EMPTY = K3sFacts(is_wanted=True, nodes=(k3s_node("stray", system_uuid="another"),))


@pytest.mark.parametrize(
    ("tags", "k3s", "needs_consent"),
    [
        pytest.param("homelab-server", BLIND, True, id="server"),
        pytest.param("homelab", BLIND, True, id="role unknown"),
        pytest.param("homelab", BLIND._replace(known_servers=("another",)), False, id="known not to be a server"),
        pytest.param("homelab-agent", BLIND, False, id="agent"),
        pytest.param("homelab-server", EMPTY, True, id="empty cluster"),
    ],
)
def test_outage_that_cannot_be_ruled_out_needs_consent(tags, k3s, needs_consent):
    node = node_facts(Verdict.JOINING, vm({"tags": tags}))

    assert bool(describe_outage([node], Facts((node,), k3s))) is needs_consent

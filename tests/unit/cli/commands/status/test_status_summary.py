"""The lines below the table of `status`."""

import pytest

from homelab.assessment.status.kept_disks import KeptDisk
from homelab.assessment.status.rows import StatusRow, build_node_row
from homelab.assessment.status.snapshot import StatusSnapshot
from homelab.cli.commands.status.summary import list_topics
from homelab.errors import Problem
from homelab.k3s_manager.workloads.system_pods import TRAEFIK_PODS, Spread
from homelab.model import Action, K3sFacts, Verdict
from homelab.model.assessment import Assessment, Cause, CauseKind
from homelab.model.settings import VmOption
from homelab.planning.servers.virtual_ip import VirtualIpPlan
from homelab.vm_manager.virtual_ip.summary import VirtualIpStatus
from unit.builders import NOW, k3s_cluster, k3s_node, node_config, node_facts, node_plan, vm


@pytest.mark.parametrize(("size", "text"), [("512M", "2, 10.5 GiB"), ("?", "2"), ("10GB", "2")])
def test_old_disks_have_a_total_only_if_the_notes_give_every_size(size, text):
    disk = KeptDisk("pve1", "unused0", "local:vm-100-disk-0", "10G", NOW, is_next=True, digest="", is_redundant=True)
    row = StatusRow("pve1", "Ready", "", is_in_desired_state=True, old_os_disks=(disk, disk._replace(size=size)))

    topics = list_topics(StatusSnapshot((row,), K3sFacts(is_wanted=False), (), NOW))

    assert [topic.text for topic in topics if topic.label == "Old disks"] == [text]


@pytest.mark.parametrize(("cure", "lines"), [("", ["it is not set up"]), ("Run homelab.", [])])
def test_problem_of_the_virtual_ip_is_left_to_the_causes_if_it_has_a_cure(cure, lines):
    virtual_ip = VirtualIpStatus(VirtualIpPlan("10.0.0.9"), None, (Problem("it is not set up", "", cure),))

    topics = list_topics(StatusSnapshot((), K3sFacts(is_wanted=False), (), NOW, virtual_ip=virtual_ip))

    assert [topic.text for topic in topics if topic.label == "Virtual IP"] == lines


@pytest.mark.parametrize(
    ("found", "block", "is_shown"),
    [
        pytest.param(vm({"onboot": ""}), node_config(), True, id="not set"),
        pytest.param(vm({"onboot": "1"}), node_config(), False, id="on"),
        pytest.param(vm({"onboot": "0"}), node_config(), False, id="off on purpose"),
        pytest.param(vm({"onboot": ""}), node_config(options=(VmOption("onboot", "", ""),)), False, id="in VM_OPTIONS"),
        pytest.param(vm({"onboot": ""}, is_ha_managed=True), node_config(), False, id="HA starts it"),
        pytest.param(vm({"onboot": ""}), node_config(is_enabled=False), False, id="disabled"),
    ],
)
def test_vm_that_would_stay_off_after_a_reboot_of_its_host_is_mentioned(found, block, is_shown):
    no_k3s = K3sFacts(is_wanted=False)
    row = build_node_row(node_plan(Action.KEEP, node_facts(Verdict.HEALTHY, found, config=block)), no_k3s, "")

    details = [topic.details for topic in list_topics(StatusSnapshot((row,), no_k3s, (), NOW))]

    assert any("qm set 107 --onboot 1" in text for text in details) is is_shown


def test_other_problem_does_not_hide_that_ingress_is_down():
    assessment = Assessment((Cause(CauseKind.VM_STOPPED, ("vm3",), "vm3 is stopped."),))
    cluster = k3s_cluster(k3s_node("vm1"))

    topics = list_topics(
        StatusSnapshot((), cluster, (), NOW, assessment=assessment, spreads=(Spread(TRAEFIK_PODS, {}),))
    )

    assert "ingress is down: Traefik has no ready pod" in [topic.text for topic in topics]

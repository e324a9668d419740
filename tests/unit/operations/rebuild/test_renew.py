"""Which VMs a scheduled renewal leaves alone."""

from unittest.mock import Mock

import pytest

from homelab.model import Action, K3sFacts, KnownImage, Plan, Verdict
from homelab.model.os_changes import OsScan
from homelab.model.settings import Request
from homelab.operations.rebuild import renew
from homelab.planning.specification.data_disk import SERIAL
from homelab.vm_manager.rebuild import os_changes
from support.changes import replace
from unit.builders import config, node_config, node_facts, node_plan, vm
from unit.operations.worlds import NO_ANSWER, World, k3s_with_servers

ONE_DISK = vm()
TWO_DISKS = vm({"scsi1": f"local-zfs:vm-107-disk-1,serial={SERIAL},size=50G"})
CLUSTER = k3s_with_servers(ONE_DISK)
NO_K3S = K3sFacts(is_wanted=False)


@pytest.fixture
def world(request):
    world = World(request, renew)
    world.k3s.guests.connect_once.side_effect = NO_ANSWER
    world.patch.setattr(renew, "ImageManager", lambda _: Mock(newest=lambda: KnownImage("a" * 64)))
    world.patch.setattr(os_changes, "scan_now", lambda *_: OsScan(world.clock.now()))
    world.patch.setattr(renew.disruption, "budgets_to_wait_for", lambda *_: ())
    world.patch.setattr(renew.disruption, "reasons_to_wait", lambda *_: ())
    world.patch.setattr(renew.disruption, "read_ready_pods", lambda *_: {})
    return world


@pytest.mark.parametrize(
    ("found", "cluster", "is_renewed"),
    [
        (TWO_DISKS, CLUSTER, True),
        (TWO_DISKS, K3sFacts(is_wanted=True, problem=NO_ANSWER.problem), False),
        (ONE_DISK, CLUSTER, False),
        (ONE_DISK, NO_K3S, True),
    ],
    ids=["member", "k3s-is-down", "k3s-data-on-the-os-disk", "without-k3s"],
)
def test_schedule_renews_a_due_vm_only_if_k3s_answers_and_its_data_is_on_a_data_disk(world, found, cluster, is_renewed):
    node = node_facts(Verdict.HEALTHY, found, is_changeable=True)
    world.pve.vms = [found]
    world.patch.setattr(renew, "make_plan", lambda *_: Plan((node_plan(Action.REPLACE, node),), cluster))
    reconcile = Mock()
    world.patch.setattr(renew, "reconcile", reconcile)
    settings = config(node_config(), request=Request(is_unattended=True), renew_after_days=30)
    servers = ("192.0.2.107",) if cluster.is_wanted else ()
    context = world.context(replace(settings, k3s=replace(settings.k3s, existing_servers=servers)))

    renew.renew_next_due_vm(context)

    assert reconcile.called is is_renewed
    assert world.k3s.create_prober.called is (is_renewed and cluster.is_wanted)
    assert context.result.outcomes == ()

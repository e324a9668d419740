"""What `destroy` keeps or cannot vouch for, when it looks at the VMs."""

import pytest

from homelab.model import DeletionRisks
from homelab.model.settings import ApiToken, Secret
from homelab.operations.destroy import inventory, messages
from homelab.planning.specification.vm_spec import DESCRIPTION
from support.changes import replace
from unit.builders import CONFIG
from unit.operations.worlds import NO_ANSWER, World, numbered_vm

OURS = {"description": DESCRIPTION}


@pytest.fixture
def world(request):
    world = World(request)
    world.pve.vms = [numbered_vm(1, OURS)]
    return world


def take(world, config=CONFIG, **options):
    return inventory.take_inventory(world.context(config, **options), world.k3s)


def list_reasons(found):
    return [guard.sentence for managed in found.staying for guard in managed.reasons]


def test_vm_that_homelab_created_is_deleted(world):
    found = take(world)

    assert [managed.vm.vmid for managed in found.going] == [107]
    assert found.is_complete


def test_vm_that_was_deleted_after_it_was_listed_leaves_nothing_to_do(world):
    world.pve.vanished = frozenset({107})

    assert take(world).is_empty


@pytest.mark.parametrize(
    ("read", "what"),
    [
        ("vm_config", "pve1: cannot read the node's VMs"),
        ("tasks", "cannot check whether VM k3s-vm-pve1 (vmid=107) is a copy of another VM"),
    ],
)
def test_vm_that_cannot_be_inspected_is_not_deleted_and_leaves_the_destroy_unfinished(world, read, what):
    world.pve.failing = {read: NO_ANSWER}

    found = take(world)

    assert [(problem.what, problem.cure) for problem in found.unread] == [(what, NO_ANSWER.cure)]
    assert not (found.going or found.is_complete)


def test_vm_on_an_unreached_host_is_kept_although_other_hosts_report_on_it(world):
    found = take(world, unreached={"pve1": NO_ANSWER.problem})

    assert list_reasons(found) == [str(NO_ANSWER)]
    assert not (found.going or found.copies)


def test_token_that_cannot_see_all_vms_does_not_prove_that_nothing_is_left(world):
    world.pve.vms = []
    world.pve.is_seeing_all = False
    token = ApiToken("root@pam", "homelab", Secret("secret"))

    found = take(world, replace(CONFIG, api=replace(CONFIG.api, token=token)))

    assert [problem.what for problem in found.unread] == ["some VMs may be hidden"]
    assert not found.is_empty


def test_vm_in_an_unknown_power_state_is_kept(world):
    world.pve.vms = [numbered_vm(1, OURS, qmpstatus="io-error")]

    assert "VM was paused because it could not write to its disk (io-error)" in list_reasons(take(world))


def test_member_of_another_cluster_is_kept(world):
    world.k3s.risks.assess_deletion.return_value = DeletionRisks(other_cluster="0123456789ab")

    found = take(world)

    assert any("it is a member of another k3s cluster" in reason for reason in list_reasons(found))
    assert "--env FILE destroy" in "\n".join(messages.describe_inventory(found))


def test_summary_keeps_the_vms_of_an_unreadable_host_without_a_block_and_what_they_may_need(world):
    world.pve.vms = [numbered_vm(3, {"name": "web"})]
    del world.pve.links["pve3"]
    world.pve.failing = {"vm_status": NO_ANSWER}

    host, shared = messages.describe_excluded(take(world))

    assert host == "KEEP: the VMs on pve3: that node is not in .env, and its VMs cannot be read"
    assert shared.startswith("KEEP: the images, the API token and homelab's state")


def test_summary_keeps_the_volume_of_a_pod_and_does_not_list_it_among_the_disks(world):
    volume = "local-zfs:vm-9999-pvc-0f9f7a3e-1c1d-4f0e-9a68-9f2b8a6d1107"
    world.pve.vms = [numbered_vm(1, {**OURS, "scsi5": f"{volume},size=1G"})]

    lines = [line for line in messages.describe_inventory(take(world)) if volume in line]

    assert lines == [f"  KEEP: scsi5 {volume} (1 GiB), a k3s volume that stays on its storage"]

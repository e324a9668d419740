"""What `destroy` does with each kind of VM, and with one that it cannot read."""

import pytest

from homelab.model import K3sFacts
from homelab.operations.destroy.classification import VmKind, classify, group_vms
from homelab.operations.destroy.scope import Setup
from homelab.operations.destroy.vm_reader import read_vms
from homelab.planning.specification.vm_spec import DESCRIPTION
from unit.builders import CONFIG, NODE, OTHER_UUID, UUID, vm
from unit.contexts import context
from unit.operations.worlds import NO_ANSWER, FakeProxmox

SETUP = Setup(CONFIG, cluster=None, k3s=K3sFacts(is_wanted=False), record=None, unread=())
HOST_KEY = f"homelab: SSH host key of {UUID}: ssh-ed25519 AAAA"
CREATED = {"description": f"{DESCRIPTION}\n\n{HOST_KEY}"}
JOINED = {"tags": "homelab-agent"}
NOT_IN_ENV = {"name": "web"}
CLONE = {**CREATED, **NOT_IN_ENV, "smbios1": f"uuid={OTHER_UUID}"}


def list_filled_fields(result):
    return {field for field, value in result._asdict().items() if value}


@pytest.mark.parametrize(
    ("values", "may_be_copy", "kind", "groups"),
    [
        (CREATED, False, VmKind.CREATED, {"own"}),
        ({"tags": "homelab-unfinished"}, False, VmKind.CREATED, {"own"}),
        (CREATED | NOT_IN_ENV, False, VmKind.CREATED, {"excluded"}),
        (CREATED, True, VmKind.COPY, {"copies"}),
        (CREATED | NOT_IN_ENV, True, VmKind.COPY, {"copies"}),
        (JOINED, False, VmKind.JOINED, {"others", "marked"}),
        (JOINED | {"description": HOST_KEY}, False, VmKind.JOINED, {"others", "marked"}),
        (JOINED | NOT_IN_ENV, False, VmKind.JOINED, {"excluded"}),
        (CLONE, False, VmKind.CLONE, {"others", "marked"}),
        ({"tags": ""}, False, VmKind.LOOKALIKE, {"others"}),
        ({"tags": "homelab"} | NOT_IN_ENV, False, VmKind.LOOKALIKE, {"others"}),
        ({"tags": ""} | NOT_IN_ENV, False, VmKind.UNRELATED, set()),
    ],
)
def test_only_an_original_that_homelab_created_for_this_env_may_be_deleted(values, may_be_copy, kind, groups):
    found = vm(values)

    assert classify(found, {NODE.vm_name}, may_be_copy=may_be_copy) is kind
    assert list_filled_fields(group_vms([found], [found] if may_be_copy else [], SETUP)) == groups


def test_clone_keeps_its_tags_and_notes_if_its_source_may_belong_to_another_setup():
    source, clone, joined = vm(CREATED | NOT_IN_ENV), vm(CLONE, vmid=108), vm(JOINED, vmid=109)

    groups = group_vms([source, clone, joined], [], SETUP)

    assert (groups.others, groups.marked) == ((clone, joined), (joined,))


@pytest.mark.parametrize(
    ("host", "name", "fields"),
    [
        ("connected", NODE.vm_name, {"problems"}),
        ("connected", "web", {"problems", "without_block"}),
        ("unreached", NODE.vm_name, {"hidden"}),
        ("unreached", "web", {"without_block"}),
        ("not-in-env", NODE.vm_name, {"problems"}),
        ("not-in-env", "web", {"unchecked_nodes", "without_block"}),
    ],
)
def test_unreadable_vm_is_judged_by_its_host_and_its_name(host, name, fields):
    pve = FakeProxmox([vm({"name": name}, node=host)], links={"connected": None}, failing={"vm_status": NO_ANSWER})

    vms, unread = read_vms(context(pve, unreached={"unreached": NO_ANSWER.problem}), pve.resources().guests)

    assert (vms, list_filled_fields(unread)) == ([], fields)

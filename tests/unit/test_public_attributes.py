"""Programs read the attributes of what the public API returns, so a renamed one has to keep its former name."""

import copy
from dataclasses import replace

import pytest

from homelab.model.change import Approval
from homelab.model.facts import Guard
from homelab.model.history import Rebuild, VmHistory
from homelab.model.k3s import KnownCluster
from homelab.model.run_result import RunResult
from homelab.model.settings import Operation
from support.public_attributes import find_classes, list_attributes, read_record

CLASSES = find_classes()
RECORD = read_record()
pytestmark = pytest.mark.filterwarnings("ignore:.*homelab/compat.py:DeprecationWarning")


@pytest.mark.parametrize("name", RECORD)
def test_recorded_attributes_still_exist(name):
    lost = set(RECORD[name]) - set(list_attributes(CLASSES[name]))

    assert not lost, "keep each with @former_names from homelab/compat.py"


def test_new_attributes_are_recorded():
    new = [
        f"{name}.{attribute}"
        for name, owner in CLASSES.items()
        for attribute in list_attributes(owner)
        if attribute not in RECORD.get(name, ())
    ]

    assert not new, "run: .venv/bin/python tests/support/public_attributes.py"


def test_former_name_warns_at_its_caller_and_names_its_successor():
    with pytest.warns(DeprecationWarning, match=r"Guard\.is_data is deprecated; use protects_data") as caught:
        assert Guard("it has a volume", "", protects_data=True).is_data

    assert [warning.filename for warning in caught] == [__file__]


def test_tuple_is_built_and_copied_with_former_names():
    guard = Guard("it has a volume", "", is_data=True)._replace(is_of_k3s=True)

    assert copy.deepcopy(guard) == Guard("it has a volume", "", protects_data=True, protects_k3s=True)


def test_dataclass_is_built_and_copied_with_former_names():
    rebuild = Rebuild(at=5.0, drive="scsi0", disk="local:vm-100-disk-0,size=10G", was_running=True)

    history = replace(VmHistory(is_due=True), rebuild=rebuild)

    assert history == VmHistory(is_moving_data_for_rebuild=True, unfinished_rebuild=rebuild)
    assert (history.rebuild.at, history.rebuild.volume) == (5.0, "local:vm-100-disk-0")


def test_mutable_result_is_written_through_its_former_names():
    result = RunResult()

    result.repair_limit = "paused"
    result.excused.add("pve1")
    result.running[1] = 100

    assert (result.why_no_repairs, result.muted_labels, result.running_vmids) == ("paused", {"pve1"}, {1: 100})


def test_known_cluster_has_its_former_name():
    assert KnownCluster(("abc",), ()).authorities == ("abc",)


def test_former_members_of_enums_are_their_successors():
    assert Approval.INCLUDED is Approval.PART_OF_ACTION
    assert Approval.INTERACTIVE is Approval.QUESTION_NEVER_YES
    assert Operation.REPAIR is Operation.REBUILD_STUCK

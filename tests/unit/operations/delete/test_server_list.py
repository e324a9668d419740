"""What becomes of K3S_EXISTING_NODE_IP when `delete-vm` has deleted a server."""

from unittest.mock import Mock

import pytest

from homelab.operations.delete.server_list import offer_edit, plan_edit
from support.changes import replace
from support.terminal import terminal
from unit.builders import CONFIG
from unit.contexts import context
from unit.operations.worlds import k3s_with_servers, numbered_vm

VMS = [numbered_vm(number) for number in (1, 2, 3)]
DELETED, SECOND, THIRD = "192.0.2.107", "192.0.2.108", "192.0.2.109"
EDIT = f"K3S_EXISTING_NODE_IP={SECOND},{THIRD}"


@pytest.mark.parametrize(
    ("listed", "assume_yes", "answer", "is_written", "is_printed"),
    [
        pytest.param((DELETED,), False, "y", True, False, id="agreed"),
        pytest.param((DELETED,), False, "n", False, True, id="declined"),
        pytest.param((DELETED,), True, "y", False, True, id="--yes asks nothing"),
        pytest.param((DELETED, SECOND), False, "y", False, True, id="earlier versions asked nothing here"),
        pytest.param((SECOND, DELETED, THIRD), False, "y", False, True, id="it is not tried first"),
        pytest.param((SECOND,), False, "y", False, False, id="it is not listed"),
    ],
)
def test_other_servers_are_listed_on_request(tmp_path, capsys, listed, assume_yes, answer, is_written, is_printed):
    file = tmp_path / ".env"
    file.write_text(f"K3S_EXISTING_NODE_IP={','.join(listed)}\n")
    cluster = k3s_with_servers(*VMS)._replace(listed=listed)

    with pytest.MonkeyPatch.context() as patch, terminal(f"{answer}\n", patch):
        run = context(Mock(), config=replace(CONFIG, file=file))
        offer_edit(run, VMS[0], cluster, assume_yes=assume_yes)

    assert (EDIT in file.read_text()) is is_written
    assert (f"set this in .env:\n  {EDIT}" in capsys.readouterr().out) is is_printed


def test_only_the_deleted_server_leaves_a_list_whose_first_entry_stays():
    cluster = k3s_with_servers(*VMS)._replace(listed=("k3s.example", DELETED))

    assert plan_edit(VMS[0], cluster) == {"K3S_EXISTING_NODE_IP": "k3s.example"}

"""When a VM lacks its guest agent."""

import pytest

from homelab.errors import Refused, Unreachable
from homelab.guest.access.qemu_agent import query_agent
from unit.builders import vm

SILENT = Refused("agent", "QEMU guest agent is not running", status=500)
FORBIDDEN = Refused("agent", "Permission check failed", status=403)
NEW = {"tags": "homelab;homelab-unfinished", "agent": "1"}
OLD = {"tags": "homelab", "agent": "enabled=1,fstrim_cloned_disks=1"}


class Asked:
    def __init__(self, error):
        self.error = error

    def agent_file_systems(self, _node, _vmid):
        if self.error:
            raise self.error
        return ()


@pytest.mark.parametrize(
    ("config", "error", "is_missing"),
    [
        (NEW, SILENT, True),
        (OLD, SILENT, True),
        (OLD, None, False),
        (OLD, FORBIDDEN, False),
        (NEW, FORBIDDEN, True),
        (OLD, Unreachable("node pve1"), False),
        ({"tags": "homelab", "agent": "0"}, SILENT, False),
        ({"tags": "homelab;homelab-keep", "agent": "1"}, SILENT, False),
        ({"tags": "theirs", "agent": "1"}, SILENT, False),
    ],
)
def test_agent_is_missing_where_one_is_wanted_and_none_answers(config, error, is_missing):
    assert query_agent(Asked(error), vm(config)).is_missing is is_missing

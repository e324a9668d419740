"""A client that can write asks its lock first, and cannot be built without one."""

from contextlib import nullcontext
from unittest.mock import Mock

import pytest

from homelab.clients.proxmox.client import Proxmox
from homelab.clients.write_lock import NoLock
from homelab.context.cluster_lock import LockLost
from support.clock import SteppingClock


def test_client_that_can_write_cannot_be_built_without_a_lock():
    with pytest.raises(TypeError, match="lock"):
        Proxmox({}, SteppingClock())


def test_recorded_write_is_not_sent_if_the_lock_refuses():
    link = Mock()
    pve = Proxmox({"pve1": link}, SteppingClock(), Mock(write=Mock(side_effect=LockLost("the lock is lost"))))

    with pytest.raises(LockLost):
        pve.delete_pool("test")

    link.call.assert_not_called()


def test_recorded_write_tells_the_lock_what_it_changes():
    lock = Mock(write=Mock(return_value=nullcontext()))
    link = Mock(call=Mock(return_value=None))

    Proxmox({"pve1": link}, SteppingClock(), lock).delete_pool("test")

    lock.write.assert_called_once_with("DELETE /pools/test", "", 0)


def test_no_lock_lets_both_kinds_of_write_through():
    link = Mock(call=Mock(side_effect=[None, {"result": 1}]))
    pve = Proxmox({"pve1": link}, SteppingClock(), NoLock())

    pve.delete_pool("test")
    pve.agent_thaw("pve1", 100)

    assert [call.args[1] for call in link.call.mock_calls] == [
        "/pools/test",
        "/nodes/pve1/qemu/100/agent/fsfreeze-thaw",
    ]

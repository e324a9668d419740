"""What a restore without a terminal asks for, if Proxmox cannot confirm that servers are off."""

from unittest.mock import Mock

import pytest

from homelab.errors import CannotBegin
from homelab.operations.restore.keyring import Keyring
from homelab.operations.restore.request import RestoreRequest
from homelab.operations.restore.workflow import _is_confirmed
from unit.contexts import context
from unit.operations.restore.inventories import backup, inventory, member


@pytest.mark.parametrize(
    ("off", "why", "cure"),
    [
        ((), "servers a and b are off", "If they are off and will stay off, add: --off a --off b"),
        (("a",), "server b is off", "If it is off and will stay off, add: --off b"),
    ],
)
def test_refusal_names_each_outside_server_that_is_not_declared_off(off, why, cure):
    saved = backup(member(), member(name="a", vm=None), member(name="b", vm=None))

    with pytest.raises(CannotBegin, match=why) as raised:
        _is_confirmed(context(Mock()), inventory(saved=saved), RestoreRequest(Mock(Keyring), off=off))

    assert raised.value.cure == cure

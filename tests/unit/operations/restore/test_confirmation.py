"""What a restore without a terminal asks for, if Proxmox cannot confirm that servers are off."""

import pytest

from homelab.operations.restore.workflow import unconfirmed_servers_error


@pytest.mark.parametrize(
    ("names", "why", "cure"),
    [
        (["a", "b"], "servers a and b are off", "If they are off and will stay off, add: --off a --off b"),
        (["b"], "server b is off", "If it is off and will stay off, add: --off b"),
    ],
)
def test_refusal_names_each_server_in_the_right_number(names, why, cure):
    error = unconfirmed_servers_error(names)

    assert why in error.why
    assert error.cure == cure

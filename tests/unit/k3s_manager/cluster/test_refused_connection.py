"""What to do about a server whose k3s refuses connections."""

import pytest

from homelab.k3s_manager.cluster.server import K3sFailed, K3sServer
from support.fake_shell import FakeShell, done

REFUSED = "The connection to the server 127.0.0.1:6443 was refused - did you specify the right host or port?"


@pytest.mark.parametrize(("state", "is_start_advised"), [("inactive", True), ("activating", False), ("active", False)])
def test_no_advice_starts_a_k3s_that_systemd_has_started(state, is_start_advised):
    def respond(line, _):
        return done("", REFUSED, 1) if "kubectl" in line else done(f"{state}\n")

    with pytest.raises(K3sFailed, match="was refused") as error:
        K3sServer.on(FakeShell(respond)).read_state()

    assert ("systemctl start" in error.value.cure) is is_start_advised

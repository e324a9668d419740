"""Which user homelab finds in a VM that has no cloud-init settings."""

from unittest.mock import Mock

import pytest

from homelab.clients.proxmox.queries import ProxmoxQueries
from homelab.errors import Unreachable
from homelab.guest.access.accounts import describe_other_user, find_first_account
from homelab.model import VmConfig, VmFacts

PASSWD = "root:x:0:0::/root:/bin/bash\nfirst:x:1000:1000::/home/first:/bin/bash\nops:x:1001:1001::/home/ops:/bin/sh\n"


@pytest.mark.parametrize(
    ("agent", "answer", "usual", "found"),
    [
        ("1", PASSWD, "", "first"),
        ("1", PASSWD, "op", "first"),
        ("1", PASSWD, "ops", ""),
        ("1", "root:x:0:0::/root:/bin/bash\n", "ops", ""),
        ("1", Unreachable("the agent is silent"), "ubuntu", ""),
        ("0", PASSWD, "ubuntu", ""),
    ],
)
def test_first_account_is_named_only_if_the_vm_is_known_to_lack_the_usual_user(agent, answer, usual, found):
    pve = Mock(ProxmoxQueries, agent_file_read=Mock(side_effect=[answer]))
    vm = Mock(VmFacts, is_running=True, config=VmConfig({"agent": agent}), node="pve1", vmid=100)

    assert find_first_account(pve, vm, unless_it_has=usual) == found


@pytest.mark.parametrize(
    ("snippets", "user", "command"),
    [
        pytest.param("", "ubuntu", "ssh root@pve1 qm set 100 --ciuser first", id="lacks-the-user"),
        pytest.param("", "ops", "", id="only-lacks-the-key"),
        pytest.param("user=local:snippets/user.yaml", "ubuntu", "", id="snippet-overrides-ciuser"),
    ],
)
def test_ciuser_is_advised_only_where_it_would_help(snippets, user, command):
    pve = Mock(ProxmoxQueries, agent_file_read=Mock(return_value=PASSWD), ssh_command=lambda host: f"ssh root@{host}")
    vm = Mock(VmFacts, is_running=True, config=VmConfig({"agent": "1", "cicustom": snippets}), node="pve1", vmid=100)

    assert describe_other_user(pve, vm, user).rpartition("\n")[2].strip() == command

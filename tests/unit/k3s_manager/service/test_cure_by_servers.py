"""The cure for a k3s that keeps exiting, which for unusable etcd data depends on the servers that remain."""

import pytest

from homelab.errors import Problem, split_hints
from homelab.k3s_manager.service import known_errors
from homelab.model import K3sFacts
from unit.builders import k3s_cluster, k3s_node, servers, vm

NAME = "k3s-vm-pve1"
UUID = vm().config.uuid
ALONE = K3sFacts(is_wanted=True, problem=Problem("cannot query k3s"), known_servers=(UUID,))
NO_MAJORITY = ALONE._replace(known_servers=(UUID, "second", "third"))
MAJORITY = k3s_cluster(k3s_node(NAME, is_ready=False), *servers(2))
STORE = "/var/lib/rancher/k3s/agent/containerd"


@pytest.mark.parametrize(
    ("line", "cluster", "first_command"),
    [
        ("panic: failed to open database", ALONE, "restore --rollback latest"),
        ("panic: failed to open database", NO_MAJORITY, "restore --rollback --from-server"),
        ("panic: failed to open database", MAJORITY, f"rebuild {NAME}"),
        ("failed to read WAL", ALONE, "restore --rollback --from-server"),
        ("failed to read WAL", MAJORITY, f"rebuild {NAME}"),
        ("containerd exited: exit status 2", ALONE, f"sudo mv {STORE} {STORE}.damaged && sudo systemctl reboot'"),
        ("Error: open /etc/rancher/k3s/k3s.yaml: read-only file system", ALONE, f"restart {NAME}"),
        ("k3s.service: A process of this unit has been killed by the OOM killer.", ALONE, f"run {NAME}"),
    ],
)
def test_first_command_of_the_cure_works_with_the_servers_that_remain(line, cluster, first_command):
    cure = known_errors.choose_cure(known_errors.match_error(line), NAME, vm(), cluster)

    commands = [command for hint in split_hints(cure) for command in hint.commands]
    assert commands[0].endswith(first_command)


@pytest.mark.parametrize(("cluster", "is_advised"), [(ALONE, True), (MAJORITY, False)])
def test_start_without_network_policies_is_advised_only_if_no_other_server_can_update_the_node(cluster, is_advised):
    cure = known_errors.choose_cure(known_errors.OLD_NODE_ADDRESS, NAME, vm(), cluster)

    assert ("disable-network-policy: true" in cure) is is_advised


@pytest.mark.parametrize(
    ("line", "cause"),
    [
        ("Error: failed to load config file /etc/rancher/k3s/config.yaml: yaml: oops", "cannot read its configuration"),
        ('level=fatal msg="yaml: line 3: did not find expected key"', "cannot read its configuration"),
        ("k3s.service: Failed to locate executable /usr/local/bin/k3s: No such file", "binary is missing"),
    ],
)
def test_last_exit_is_found_behind_the_start_that_follows_it(line, cause):
    log = f"{line}\nk3s.service: Scheduled restart job, restart counter is at 1.\nlevel=info msg=Starting\n"

    assert cause in known_errors.match_error(known_errors.find_latest_exit(log)).cause

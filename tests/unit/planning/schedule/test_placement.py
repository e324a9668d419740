"""Which host is suggested for the schedule, and when its daily backups are at risk."""

from pathlib import Path

import pytest

from homelab.assessment.status.reader import suggest_schedule_host
from homelab.model import ClusterStatus, Facts, K3sFacts, ProxmoxHost, Verdict
from homelab.model.proxmox import StorageUsage
from homelab.model.settings import BackupConfig, Role, ScheduleConfig
from homelab.planning.schedule import placement
from support.changes import replace
from unit.builders import config, k3s_node, node_config, node_facts

ONE, TWO, THREE = map(node_config, (1, 2, 3))
OFTEN_OFF = node_config(2, is_often_off=True)


def servers_on(*numbers, vms=()):
    return Facts(vms, K3sFacts(True, tuple(k3s_node(f"k3s-vm-pve{number}") for number in numbers)))


@pytest.mark.parametrize(
    ("blocks", "facts", "excluded", "host"),
    [
        ([ONE], servers_on(1), [], "pve1"),
        ([ONE], servers_on(1), ["root@pve1"], ""),
        ([ONE, TWO], servers_on(1), [], "pve2"),
        ([ONE, TWO], servers_on(1, 9), [], "pve1"),
        ([ONE, TWO], servers_on(9, vms=[node_facts(Verdict.HEALTHY, joined_as="k3s-vm-pve9")]), [], "pve2"),
        ([ONE, OFTEN_OFF], servers_on(1), [], "pve1"),
        ([ONE, node_config(2, is_enabled=False)], servers_on(1), [], "pve1"),
        ([ONE, TWO, THREE], servers_on(1, 2, 3), [], "pve1"),
        ([ONE, TWO, THREE], servers_on(1, 2, 3, vms=[node_facts(Verdict.UNREACHABLE)]), [], "pve2"),
        ([ONE, OFTEN_OFF, THREE], None, ["pve1"], "pve3"),
        ([ONE, TWO, THREE], None, [], "pve1"),
        ([ONE, TWO], None, [], "pve2"),
        ([ONE, node_config(2, role=Role.SERVER)], None, [], "pve1"),
    ],
)
def test_suggested_host_is_on_and_would_outlive_the_servers(blocks, facts, excluded, host):
    assert placement.choose_host(config(*blocks), facts, excluded=excluded) == host


@pytest.mark.parametrize(
    ("machine", "host"),
    [("pve1", "pve1"), ("gone", "gone"), ("192.0.2.4", "pve4"), ("me@pve4", "pve4"), ("me@nas", ""), (None, "")],
)
def test_host_of_the_schedule_needs_no_block(machine, host):
    cluster = ClusterStatus((ProxmoxHost("pve4", "192.0.2.4", is_online=True, is_local=False),), is_quorate=True)

    assert placement.find_host(config(ONE), machine, cluster) == host


@pytest.mark.parametrize(("verdict", "host"), [(Verdict.HEALTHY, ""), (Verdict.UNREACHABLE, "pve2")])
def test_host_of_a_schedule_that_was_turned_off_is_replaced_only_if_it_is_dead(verdict, host):
    settings = replace(config(ONE, TWO, THREE), schedule=ScheduleConfig(machine="pve1"))

    assert suggest_schedule_host(settings, servers_on(1, 2, 3, vms=[node_facts(verdict)])) == host


def test_host_is_suggested_as_env_names_it():
    assert placement.choose_host(replace(config(ONE), texts={"NODE_1": "192.0.2.1"})) == "192.0.2.1"


def test_host_that_is_often_off_gets_a_warning_that_names_another():
    settings = config(ONE, OFTEN_OFF)

    assert placement.check_uptime(settings, servers_on(1), "pve2").cure.endswith("schedule --on pve1")
    assert placement.check_uptime(settings, servers_on(1), "pve1") is None


@pytest.mark.parametrize(
    ("machine", "servers", "is_scheduled", "is_at_risk"),
    [
        ("pve1", [1], True, True),
        ("pve1", [1], False, False),
        ("pve1", [1, 2, 3], True, False),
        ("pve2", [1], True, False),
        ("me@nas", [1], True, False),
    ],
)
def test_daily_backups_are_at_risk_only_beside_every_server(machine, servers, is_scheduled, is_at_risk):
    settings = replace(config(ONE, TWO, THREE), backup=BackupConfig(is_scheduled=is_scheduled))

    assert bool(placement.check_backups(settings, servers_on(*servers), machine, ())) == is_at_risk


@pytest.mark.parametrize("other", [TWO, OFTEN_OFF])
def test_advice_names_only_a_dependable_host_and_a_mounted_share(other):
    storages = [
        StorageUsage("pve1", "local", "dir", False, 1, 9),
        StorageUsage("pve1", "dead", "nfs", True, 0, 0),
        StorageUsage("pve2", "elsewhere", "nfs", True, 1, 9),
        StorageUsage("pve1", "nas", "cifs", True, 1, 9),
    ]

    cure = placement.check_backups(config(ONE, other), servers_on(1), "pve1", storages).cure

    assert "such as /mnt/pve/nas." in cure
    assert ("--on pve2" in cure) == (other is TWO)


@pytest.mark.parametrize(
    ("own_dir", "schedule_dir", "said"),
    [
        (None, None, []),
        (Path("/share"), None, ["the daily backups stay on pve2"]),
        (Path("/share"), "/mnt/pve/nas", []),
    ],
)
def test_owner_is_told_that_backup_dir_gets_no_daily_backups(own_dir, schedule_dir, said):
    settings = replace(config(ONE, TWO), backup=BackupConfig(own_dir), schedule=ScheduleConfig(backup_dir=schedule_dir))

    assert [problem.what for problem in placement.list_warnings(settings, servers_on(1), "pve2", ())] == said


def test_installation_does_not_advise_the_command_that_is_running():
    settings = replace(config(ONE), backup=BackupConfig(Path("/share")))

    warnings = placement.list_warnings(settings, servers_on(1), "pve1", ())

    assert ["--on pve1" in warning.cure for warning in warnings] == [False, False]
    assert "--on pve1" in placement.check_backup_dir(settings, "pve1").cure


@pytest.mark.parametrize(("reached", "host"), [(["pve2", "pve3"], "pve2"), (["pve3"], "pve3"), ([], "pve1")])
def test_host_that_the_command_could_not_reach_is_suggested_last(reached, host):
    assert suggest_schedule_host(config(ONE, TWO, THREE), servers_on(1, 2, 3), reached) == host

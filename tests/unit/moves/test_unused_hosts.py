"""What still depends on a Proxmox host that has none of homelab's VMs."""

import pytest

from homelab.errors import split_hints
from homelab.model import TAG_SERVER, VmRow
from homelab.model.settings import ScheduleConfig
from homelab.moves import unused_hosts
from homelab.runtime.invocation import command
from homelab.volume_backups.archive_reader import ArchiveReader
from support.changes import replace
from unit.backup_home import FIRST, NAS, BackupHome

OWN = VmRow(107, "pve1", FIRST)


@pytest.fixture
def build(tmp_path):
    """Return a function that builds a cluster of hosts named pve1 and up, of which only the first has a VM."""

    def build(online, offline=0):
        names = [f"pve{number}" for number in range(1, online + offline + 1)]
        home = BackupHome(tmp_path, NAS, hosts=names[:online])
        home.offline = names[online:]
        home.pve.abandoned = frozenset()
        return home

    return build


def judge(home, *guests, vacated=None):
    """Return the problems' first sentences, and all of their commands."""
    opened = home.open()
    problems = list(unused_hosts.list_dependencies(opened, ArchiveReader(opened), (OWN, *guests), vacated))
    commands = [line for problem in problems for hint in split_hints(problem.cure) for line in hint.commands]
    return list(map(str, problems)), [line.removeprefix(f"{command()} ") for line in commands]


def test_schedule_and_backups_on_a_host_without_a_vm_are_named_with_the_steps_that_retire_it(build):
    home = build(3)
    home.settings = replace(home.settings, schedule=ScheduleConfig("192.0.2.2"))
    home.save(98, host="pve2")
    home.save(99, host="pve2")
    home.save(99, host="pve3", is_ours=False)
    home.save(97, "nas")

    assert judge(home) == (
        [f"pve2 has no VM from .env, but it has the schedule, and 2 nightly backups of {FIRST}"],
        ["schedule --on pve1", "pvecm delnode pve2", "backup --volumes"],
    )


@pytest.mark.parametrize(
    ("online", "guests", "vacated", "commands"),
    [
        pytest.param(3, [], ["pve2"], ["pvecm delnode pve2"], id="just emptied"),
        pytest.param(2, [], ["pve2"], ["pvecm expected 1", "pvecm delnode pve2"], id="one of two"),
        pytest.param(3, [VmRow(900, "pve2", "nas")], ["pve2"], [], id="it has another guest"),
        pytest.param(3, [], ["pve1"], [], id="the VM is still there"),
        pytest.param(3, [], None, [], id="a spare host"),
    ],
)
def test_vote_of_an_online_host_is_named_only_when_its_last_guest_leaves(build, online, guests, vacated, commands):
    assert judge(build(online), *guests, vacated=vacated)[1] == commands


@pytest.mark.parametrize(
    ("online", "guests", "vacated", "commands"),
    [
        pytest.param(3, [], None, ["pvecm delnode pve4"], id="replaced"),
        pytest.param(2, [], ["pve3"], ["pvecm delnode pve3"], id="just recovered"),
        pytest.param(2, [], None, [], id="the removal would not help"),
        pytest.param(4, [], None, [], id="the quorum has a host to spare"),
        pytest.param(1, [], ["pve2"], [], id="there is no quorum"),
        pytest.param(3, [VmRow(108, "pve4", "", tags=frozenset({TAG_SERVER}))], None, [], id="not recovered yet"),
    ],
)
def test_vote_of_an_offline_host_is_named_where_its_removal_is_due(build, online, guests, vacated, commands):
    assert judge(build(online, offline=1), *guests, vacated=vacated)[1] == commands

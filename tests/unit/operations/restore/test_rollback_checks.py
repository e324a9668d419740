"""What `restore --rollback` checks before it replaces the cluster's database with that of a backup."""

import re
from contextlib import nullcontext
from pathlib import Path
from unittest.mock import Mock

import pytest

from homelab.errors import ExitCode, Failed
from homelab.k3s_manager.backup import rollback_nodes
from homelab.k3s_manager.backup.manifest import VolumeRecord
from homelab.k3s_manager.backup.rollback_point import RollbackPoint
from homelab.k3s_manager.cluster.k3s_config import DEFAULT_DATA_DIR
from homelab.k3s_manager.cluster.server import K3sServer
from homelab.k3s_manager.workloads.longhorn_replicas import Replica
from homelab.model import Verdict
from homelab.model.settings import Secret
from homelab.operations.restore import rollback
from homelab.operations.restore.keyring import Keyring
from homelab.operations.restore.request import RestoreRequest
from homelab.planning.disruption.hazards import Evidence, Hazard
from homelab.state.records.rollback_progress import record_database_loaded
from support.fake_shell import done
from unit.builders import STOPPED, node_facts
from unit.k3s_manager.backup.fake_nodes import CLUSTER, OTHER_PEM, RELEASE, TOKEN, FakeCluster
from unit.operations.worlds import World, k3s_with_servers, numbered_vm

FIRST, SECOND = "k3s-vm-pve1", "k3s-vm-pve2"
POINT = RollbackPoint(Path("backup.tar.gz"), 0, RELEASE, True, Secret(TOKEN), "sha256", nullcontext, CLUSTER.ca_hashes)
KEYRING = Mock(Keyring, options=[], decrypted=nullcontext)


class TwoServers(World):
    """The steps that would change the servers are only recorded in `steps`."""

    def __init__(self, request):
        super().__init__(request, rollback)
        cluster = FakeCluster(self.patch)
        self.machines = {name: cluster.add_server(name) for name in (FIRST, SECOND)}
        self.k3s.data_disks.ensure_mounted = lambda node, _vm: self.machines[node.vm_name]
        self.set_cluster(k3s_with_servers(numbered_vm(1), numbered_vm(2)))
        self.set_second(Verdict.HEALTHY)
        self.steps = []
        steps = rollback.ClusterRollback
        self.patch.setattr(steps, "load_backup", lambda one: self.steps.append(f"load {one.machines[0].name}"))
        self.patch.setattr(steps, "start_cluster", lambda one, **_: self.steps.append(f"start {one.machines[0].name}"))
        self.patch.setattr(steps, "is_prepared", lambda _: True)
        self.patch.setattr(rollback.power, "power_on", lambda *_: self.steps.append("power on"))
        self.patch.setattr(rollback.rollback_point, "read", lambda _: POINT)
        self.patch.setattr(rollback, "conclude", lambda *_: ExitCode.OK)  # so the rollback stays unfinished
        self.patch.setattr(rollback_nodes, "find_listening", lambda _: set())

    def set_second(self, verdict, **status):
        second = node_facts(verdict, numbered_vm(2, **status), number=2)
        self.set_observation(node_facts(Verdict.HEALTHY, numbered_vm(1)), second)

    def roll_back(self, answer="y", **options):
        self.steps.clear()
        return rollback.run(self.context(ask=lambda _: answer, **options), POINT.path, RestoreRequest(KEYRING))


@pytest.fixture
def world(request):
    return TwoServers(request)


def test_confirmed_rollback_loads_the_backup_and_no_vm_counts_as_stale_afterwards(world):
    assert (world.roll_back(), world.steps) == (ExitCode.OK, [f"load {FIRST}", f"start {FIRST}"])
    assert world.k3s.data_disks.accept_restored.call_count == 2


@pytest.mark.parametrize(("answer", "is_dry_run", "code"), [("n", False, ExitCode.FAILED), ("y", True, ExitCode.OK)])
def test_declined_rollback_or_dry_run_changes_nothing(world, answer, is_dry_run, code):
    assert (world.roll_back(answer, is_dry_run=is_dry_run), world.steps) == (code, [])


def test_backup_without_a_list_of_replicas_is_warned_about_only_where_longhorn_has_run(world, capsys):
    world.roll_back("n")
    assert "Longhorn" not in capsys.readouterr().err

    world.machines[SECOND].write("/var/lib/longhorn/engine-binaries/v1/longhorn", "")
    world.roll_back("n")

    assert "can empty Longhorn volumes" in capsys.readouterr().err


def test_replicas_that_cannot_be_examined_are_warned_about_before_the_question(world, capsys):
    point = POINT._replace(replicas=(Replica("apps/photos", "metal", "/var/lib/longhorn/replicas/pvc-1-a"),))
    world.patch.setattr(rollback.rollback_point, "read", lambda _: point)
    world.machines[FIRST].answers["get crd"] = done(stderr="connection refused", exit_code=1)

    world.roll_back("n")

    warnings = capsys.readouterr().err
    assert ("(apps/photos) on metal" in warnings, "out of date" in warnings) == (True, True)


def test_backup_of_another_cluster_is_not_loaded(world):
    world.machines[SECOND].write(f"{DEFAULT_DATA_DIR}/agent/server-ca.crt", OTHER_PEM)

    with pytest.raises(Failed, match="the backup is from another cluster"):
        world.roll_back()

    assert world.steps == []


def test_backup_whose_k3s_release_is_unavailable_is_not_loaded(world):
    world.k3s.joining.releases.check.side_effect = Failed("cannot download k3s")

    with pytest.raises(Failed, match="cannot download k3s"):
        world.roll_back()

    assert world.steps == []


def test_resumed_rollback_starts_from_the_server_that_has_the_database(world):
    world.roll_back()
    record_database_loaded(world.context().journal, SECOND)

    assert (world.roll_back(), world.steps) == (ExitCode.OK, [f"start {SECOND}"])


@pytest.mark.parametrize(
    ("lock", "evidence", "why"), [("backup", [], "it is locked"), ("", [Evidence("VM 900 uses its disk")], "VM 900")]
)
def test_resumed_rollback_does_not_start_a_vm_that_is_in_use(world, lock, evidence, why):
    world.roll_back()
    world.set_second(Verdict.STOPPED, lock=lock, **STOPPED)
    world.hazards[Hazard.SHARED_DISK] = evidence

    with pytest.raises(Failed, match=why):
        world.roll_back()

    assert world.steps == []


def test_plan_names_the_claims_that_are_newer_than_the_backup_or_says_that_they_are_unknown(world, capsys):
    old = VolumeRecord("pvc-1", "apps/old", "local", FIRST, "/data/old", "1Gi")
    current = [old, old._replace(name="pvc-2", claim="apps/new", path="/data/new"), old._replace(name="pvc-3", path="")]
    world.patch.setattr(rollback.rollback_point, "read", lambda _: POINT._replace(volumes=(old._replace(path=""),)))
    world.patch.setattr(K3sServer, "objects", lambda *_: [])
    world.patch.setattr(K3sServer, "nodes", lambda _: [])
    world.patch.setattr(rollback, "list_volumes", Mock(side_effect=[current, Failed("k3s is down")]))

    world.roll_back("n")
    places = re.findall(r"newer than the backup, .* Its files stay in (.*)\.", capsys.readouterr().out)
    world.roll_back("n")

    assert places == [f"/data/new on {FIRST}", "the volume pvc-3"]
    assert "k3s cannot list the volumes now" in capsys.readouterr().out

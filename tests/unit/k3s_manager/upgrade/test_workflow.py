"""What stops an upgrade before it changes a node, and what does not."""

from unittest.mock import Mock

import pytest

from homelab.errors import Interrupted, NodeFailed, StillMember, TimedOut
from homelab.k3s_manager import K3sManager
from homelab.k3s_manager.membership.leave import MembershipChanges
from homelab.k3s_manager.service.download import ReleaseDownloader
from homelab.k3s_manager.service.transaction import Transaction
from homelab.k3s_manager.upgrade.workflow import Upgrader
from homelab.k3s_manager.workloads.probe_pod import ProbeFailed, ProbePod
from homelab.state import journal
from homelab.state.records import pod_probes
from support.fake_shell import done
from unit.k3s_machines import OLD, PATCH, Cluster

NEXT_MINOR = "v1.35.1+k3s1"


@pytest.fixture
def cluster():
    return Cluster()


@pytest.fixture
def context(cluster, tmp_path):
    return cluster.open_context(tmp_path)


@pytest.fixture(autouse=True)
def download(monkeypatch):
    monkeypatch.setattr(ReleaseDownloader, "bring", download := Mock())
    return download


@pytest.fixture
def k3s(context):
    return K3sManager(context)


@pytest.fixture
def upgrader(context, k3s):
    return Upgrader(context, k3s, ())


@pytest.fixture
def installed(monkeypatch):
    """The releases that were installed on any node."""
    releases = []
    monkeypatch.setattr(Transaction, "install_release", lambda _self, edit, _address: releases.append(edit.new))
    return releases


@pytest.mark.parametrize(
    "answers",
    [
        {"LoadState": done("Id=k3s-agent.service\nLoadState=not-found\nActiveState=inactive\n")},
        {"ls -d": done(stderr="ls: cannot access '/usr/local/bin/k3s': No such file or directory", exit_code=2)},
    ],
    ids=["no unit", "no binary"],
)
def test_node_that_was_installed_in_another_way_stops_the_upgrade_of_all(cluster, upgrader, installed, answers):
    cluster.agent.answers = answers

    with pytest.raises(NodeFailed, match="cannot upgrade k3s on agent") as refused:
        upgrader.upgrade_all(PATCH)

    assert "not installed with its install script" in refused.value.why
    assert installed == []


def test_plan_has_the_rename_of_every_unit_with_another_name(cluster, upgrader):
    for machine in cluster.machines:
        machine.answers = {
            "ExecStart": done("/etc/systemd/system/kube.service\n"),
            "systemctl cat kube": done(f"ExecStart=/usr/local/bin/k3s {machine.name}\n"),
            "systemctl cat k3s": done(stderr="No files found for k3s.service.", exit_code=1),
            "systemctl is-": done("active\n"),
            "ls -d /etc": done(stderr="ls: No such file or directory", exit_code=2),
        }

    needed = {problem.why.split()[-1] for problem in upgrader.obstacles(PATCH)}

    assert needed == {"k3s.service", "k3s-agent.service"}


def test_node_that_fails_during_the_download_stops_the_upgrade(cluster, download, upgrader, installed):
    download.side_effect = lambda _: setattr(cluster.agent, "is_ready", False)

    with pytest.raises(TimedOut, match="the upgrade stopped before the next node") as stopped:
        upgrader.upgrade_all(PATCH)

    assert stopped.value.why == "not Ready: agent"
    assert "run the upgrade again" in stopped.value.cure
    assert installed == []


def test_interruption_during_the_download_changes_no_node(context, download, upgrader, installed):
    download.side_effect = lambda _: context.interruption.request(Interrupted("interrupted"))

    with pytest.raises(Interrupted):
        upgrader.upgrade_all(PATCH)

    assert installed == []


def test_node_that_cannot_be_drained_is_upgraded_with_a_note(cluster, upgrader, installed, monkeypatch, capsys):
    cluster.server.running = NEXT_MINOR
    cluster.agent.answers["containerd/config.toml"] = done()
    refusal = StillMember("cannot drain agent", "a budget protects web/blog")
    monkeypatch.setattr(MembershipChanges, "drained_for_rebuild", Mock(side_effect=refusal))

    upgrader.upgrade_all(NEXT_MINOR)

    assert installed == [NEXT_MINOR]
    assert "agent was not drained, so its pods may restart: a budget protects web/blog" in capsys.readouterr().err


def test_failed_probe_offers_to_undo_the_upgrade(cluster, context, k3s, upgrader, monkeypatch):
    cluster.agent.answers["containerd/config.toml"] = done('sandbox_image = "rancher/mirrored-pause:3.6"\n')
    monkeypatch.setattr(ProbePod, "run", Mock(side_effect=ProbeFailed("no pod starts", "", "Read its events.")))
    pod_probes.record_due(context.journal, cluster.agent.uuid)
    upgrader.rollback_cure = "Restore the backup."

    with pytest.raises(ProbeFailed) as failed:
        upgrader.probe(k3s.servers.node("agent"))

    assert failed.value.cure.splitlines() == ["Read its events.", "Restore the backup."]


def test_release_that_all_nodes_already_run_needs_no_login_to_them(cluster, upgrader):
    cluster.agent.is_reachable = False

    assert upgrader.prepare(OLD) == {"server": OLD, "agent": OLD}


def test_only_the_node_that_an_interrupted_upgrade_has_drained_is_uncordoned(cluster, context, upgrader, capsys):
    cluster.server.is_cordoned = True
    cluster.agent.is_cordoned = True
    cluster.server.answers = {"kubectl patch": done(), "kubectl uncordon": done(), "kubectl annotate": done()}
    context.journal.note(journal.CORDONED, uuid=cluster.agent.uuid)

    upgrader.uncordon()

    writes = [line.split() for line in cluster.server.commands if "kubectl" in line and "kubectl get" not in line]
    assert writes
    assert all("agent" in words for words in writes)
    assert capsys.readouterr().out == "Uncordoned agent, which an interrupted upgrade had drained.\n"


def test_api_that_fails_while_the_charts_are_installed_only_causes_a_warning(cluster, context, upgrader):
    cluster.server.answers["get jobs"] = done(stderr="etcdserver: request timed out", exit_code=1)

    upgrader.wait_for_charts()

    (warning,) = (one.problem for one in context.report.run_warnings)
    assert warning.what.startswith("All nodes are upgraded, but")
    assert "etcdserver: request timed out" in warning.what
    assert "job/helm-install-traefik" in warning.cure

"""The first check and the last steps of `create-cluster`. The passes over the VMs are replaced."""

from unittest.mock import Mock

import pytest

from homelab import phases
from homelab.errors import NodeFailed, Problem, Unreachable
from homelab.k3s_manager.cluster import ca
from homelab.k3s_manager.membership.bootstrap import ClusterCreator
from homelab.model import KnownCluster, KnownServer, Outcome
from homelab.model.settings import Role
from homelab.operations.create_cluster import ClusterCreation
from homelab.state import journal
from homelab.state.trust_store import ClusterStore
from support.changes import replace
from support.fake_shell import done
from unit.builders import UUID, node_config
from unit.k3s_machines import CA, Cluster

OUTSIDE = KnownServer("server", "uuid-of-server", ("192.0.2.10",))
IN_VM = KnownServer("k3s-vm-pve1", UUID, ("192.0.2.10",))


@pytest.fixture
def reconcile(monkeypatch):
    monkeypatch.setattr(phases, "reconcile", reconcile := Mock())
    return reconcile


@pytest.mark.parametrize("is_dry_run", [True, False])
def test_no_vm_is_created_if_all_are_agents(tmp_path, monkeypatch, reconcile, is_dry_run):
    monkeypatch.setattr(ClusterCreator, "check_release", Mock())
    context = Cluster().open_context(tmp_path, is_dry_run=is_dry_run, existing_servers=())
    context = replace(context, config=replace(context.config, nodes=(node_config(role=Role.AGENT),)))

    with pytest.raises(NodeFailed, match="no VM can become the first k3s server"):
        ClusterCreation(context).run()

    reconcile.assert_not_called()


def resume(cluster, state_dir, server, *, is_dry_run=False):
    """Return the context of a creation that was interrupted after its first server had started."""
    context = cluster.open_context(state_dir, is_dry_run=is_dry_run, existing_servers=())
    context.journal.note(journal.BOOTSTRAPPING, uuid=server.uuid)
    context.pve.list_usable_hosts.return_value = []
    ClusterStore(state_dir).keep(KnownCluster(ca.cluster_ids(CA), (server,), "uid"))
    cluster.server.answers["k3s.yaml"] = done(stderr="cat: k3s.yaml: Input/output error", exit_code=1)
    return context


def test_dry_run_of_a_resumed_creation_plans_to_join_its_first_server(tmp_path, reconcile):
    ClusterCreation(resume(Cluster(), tmp_path, IN_VM, is_dry_run=True)).run()

    planned = reconcile.call_args.args[0].config.k3s
    assert (planned.existing_servers, planned.is_new_cluster) == (("192.0.2.10",), False)


@pytest.mark.usefixtures("reconcile")
@pytest.mark.parametrize(("server", "needs_proxmox"), [(IN_VM, True), (OUTSIDE, False)], ids=["VM", "other machine"])
def test_cluster_is_complete_although_the_last_reads_fail(tmp_path, capsys, server, needs_proxmox):
    context = resume(Cluster(), tmp_path, server)
    context.pve.cluster_vms.side_effect = Unreachable("cannot list the VMs", "no route to host")

    code = ClusterCreation(context).run()

    out, err = capsys.readouterr()
    assert (code, journal.find_bootstrap_uuid(context.journal)) == (0, "")
    assert ("warning: cannot list the VMs" in err) is needs_proxmox
    assert "warning: cannot read the kubeconfig" in err
    assert " kubeconfig\n" in out, "the command to try again is the next step"


@pytest.mark.usefixtures("reconcile")
@pytest.mark.parametrize("has_failed", [False, True])
def test_address_for_apps_is_named_only_if_nothing_has_failed(tmp_path, capsys, has_failed):
    context = resume(Cluster(), tmp_path, OUTSIDE)
    if has_failed:
        context.report.add([Outcome.failed("k3s", Problem("cannot set up the virtual IP"))])

    ClusterCreation(context).run()

    assert ("your apps at 192.0.2.10" in capsys.readouterr().out) is not has_failed

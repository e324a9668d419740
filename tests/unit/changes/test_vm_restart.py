"""The checks around the restart that gives a VM new settings."""

from contextlib import nullcontext
from unittest.mock import Mock

import pytest

from homelab.changes.vm_restart import VmRestarts
from homelab.errors import Unreachable
from homelab.guest.network import connectivity
from homelab.guest.new_os.cloud_init import CONFIG_FILE
from homelab.health_checker.disruption_hazards.checkpoint import Checkpoint
from homelab.model import Action, Plan, Verdict
from homelab.model.change import Change, Impact, VmEdit
from homelab.planning.disruption.hazards import Hazard
from support.fake_shell import FileShell, done
from unit.builders import k3s_cluster, k3s_node, node_facts, node_plan, servers, vm
from unit.contexts import context

DNS = Change(
    "CLOUD_NAMESERVER", "DNS server", "", "192.0.2.53", Impact.VM_RESTART, payload=VmEdit({"nameserver": "192.0.2.53"})
)


def node_with(verdict):
    return node_plan(Action.KEEP, node_facts(verdict, vm()), changes=(DNS,))


@pytest.mark.parametrize(("verdict", "is_accepted"), [(Verdict.HEALTHY, False), (Verdict.JOINING, True)])
def test_quorum_does_not_refuse_a_plan_whose_restart_may_repair_a_server(monkeypatch, verdict, is_accepted):
    preview = Mock(return_value=[])
    monkeypatch.setattr(Checkpoint, "preview", preview)
    cluster = k3s_cluster(k3s_node("k3s-vm-pve1", is_ready=verdict is Verdict.HEALTHY), *servers(2))

    VmRestarts(context(None), Mock()).review(Plan((node_with(verdict),), cluster))

    (step,) = preview.call_args.args
    assert (Hazard.ETCD_QUORUM in step.accepted) is is_accepted


@pytest.mark.parametrize("verdict", [Verdict.HEALTHY, Verdict.JOINING])
def test_failed_login_cancels_new_network_settings_unless_they_may_be_the_repair(verdict):
    k3s = Mock(**{"guests.connect.side_effect": Unreachable("SSH", "no route")})
    restart = VmRestarts(context(None), k3s).describe(node_with(verdict))

    with pytest.raises(Unreachable) if verdict is Verdict.HEALTHY else nullcontext():
        restart.prepare(vm())


@pytest.mark.parametrize(("file", "is_warned"), [(CONFIG_FILE, False), ("/etc/cloud/cloud.cfg.d/50-mine.cfg", True)])
def test_users_own_bootcmd_causes_a_warning_about_the_password(monkeypatch, file, is_warned):
    monkeypatch.setattr(connectivity, "list_abilities", lambda _shell: [])
    shell = FileShell(lambda line, _: done(f"{file}\n") if "^bootcmd:" in line else None)
    run = context(None)

    VmRestarts(run, Mock(**{"guests.connect.return_value": shell})).describe(node_with(Verdict.HEALTHY)).prepare(vm())

    assert ["may lock the user's password" in warning for warning in run.report.warnings] == [True] * is_warned

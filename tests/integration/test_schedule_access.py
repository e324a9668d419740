"""The token, key and pause of a schedule on another machine, and the login to that machine."""

from dataclasses import replace
from unittest.mock import Mock

import pytest

from homelab.clients.proxmox import schedule_tokens
from homelab.clients.proxmox.schedule_tokens import ScheduleToken
from homelab.clients.ssh.shell import CommandResult, Shell
from homelab.context import schedule_control
from homelab.errors import Failed, Problem, Refused, Unreachable
from homelab.health_checker import VMHealthChecker
from homelab.k3s_manager import K3sManager
from homelab.model.settings import ScheduleConfig
from homelab.model.unfinished import UnfinishedWork, WorkKind
from homelab.operations.remote_schedule import access, machine, workflow
from homelab.state import destroyed
from support.remote_schedule import KEY, NAME
from support.scenarios.world import limited_token, trusting

SCHEDULE = ScheduleToken("root@pam", NAME, "me@nas", KEY, ("k3s-vm-pve1",))


def with_settings(context, **changes):
    return replace(context, config=replace(context.config, **changes))


def test_token_has_the_permissions_and_expiry_of_the_owners_and_leaves_none_behind(lab, context):
    limited_token(lab, without="/vms")
    lab.shell("pve1", "pveum user token modify root@pam lim --expire 4000000000")
    root = access.connect_as_root(context)
    limits = schedule_tokens.read_limits(root, "root@pam", "lim")

    schedule_tokens.create(root, SCHEDULE, limits)

    assert (limits.is_separated, limits.expires_at, len(limits.acls)) == (True, "4000000000", 4)
    assert schedule_tokens.read_limits(root, "root@pam", NAME) == limits
    links = context.pve.links.values()
    assert [schedule_tokens.is_valid(links, "root@pam", NAME, now) for now in (3e9, 5e9)] == [True, False]
    assert access.list_schedules(context) == [SCHEDULE]
    assert access.list_schedules(with_settings(context, nodes=context.config.nodes[1:])) == []
    lab.shell("pve1", "mkdir -p /root/.ssh; touch /root/.ssh/authorized_keys")
    assert workflow.rejoin(context) == "", "no host accepts the key in its comment"
    schedule_tokens.delete(root, SCHEDULE)
    assert NAME not in lab.shell("pve1", "pveum acl list --output-format json")
    with pytest.raises(Failed, match="does not exist"):
        schedule_tokens.read_limits(root, "root@pam", NAME)


def test_output_of_pveum_that_is_not_json_is_never_shown():
    root = Mock(Shell, where="pve1", run=Mock(return_value=CommandResult(0, "secret", "")))

    with pytest.raises(Failed, match=r"on pve1: it is not JSON$"):
        schedule_tokens.is_listed(root, "root@pam", NAME)


def test_key_is_added_to_and_removed_from_a_server_outside_proxmox(lab, context):
    facts = VMHealthChecker(context, K3sManager(context)).observe()
    disabled = tuple(node._replace(config=node.config._replace(is_enabled=False)) for node in facts.nodes)
    facts = facts._replace(nodes=disabled)
    read = "cat /home/ubuntu/.ssh/authorized_keys"

    access.add_key(context, facts, KEY)
    assert (KEY in lab.shell("k3s-server", read), KEY in lab.shell("k3s-vm-pve3", read)) == (True, False)
    access.remove_key(context, facts._replace(k3s=facts.k3s._replace(nodes=(), problem=Problem("down"))), KEY)
    assert "may remain on any k3s agent outside .env" in context.report.warnings[-1]
    assert KEY not in lab.shell("k3s-server", read)


def test_only_trusted_host_keys_are_collected(lab, context):
    facts = VMHealthChecker(context, K3sManager(context)).observe()

    names = " ".join(access.collect_host_keys(with_settings(context, fallback_addresses=("unknown.invalid",)), facts))

    assert (lab.network.node(3) in names, "unknown" in names) == (True, False)


def test_machine_is_reached_by_its_host_name_or_as_ssh_does(lab, context, tmp_path):
    def read_hostname(destination, settings=context.config):
        with machine.connect(settings, destination, NAME, context.report, context.clock) as there:
            return there.shell.run(["hostname"]).stdout.strip()

    trusting(tmp_path, "Host nas", f"HostName {lab.network.node(3)}", f"Port {lab.env['SSH_PORT']}")
    only_names = replace(context.config, nodes=tuple(node._replace(host=None) for node in context.config.nodes))

    assert [read_hostname("pve1"), read_hostname("pve2", only_names), read_hostname("root@nas")] == [
        "pve1",
        "pve2",
        "pve3",
    ]
    with pytest.raises(Failed, match="nas is not a Proxmox host"):
        read_hostname("nas")
    without_block = replace(context.config, nodes=context.config.nodes[:1], schedule=ScheduleConfig("pve2", KEY))
    assert read_hostname("pve2", without_block) == "pve2"
    lab.fault("node-down", node="pve2")
    with pytest.raises(Unreachable, match="cannot reach pve2"):
        read_hostname("pve2", only_names)
    with pytest.raises(machine.UnknownHost) as lost:
        read_hostname("pve2", without_block)
    assert lost.value.cure.endswith("schedule --on pve1")


def test_pause_of_another_computer_ends_only_by_force(lab, context, monkeypatch, tmp_path):
    context = with_settings(context, schedule=ScheduleConfig("me@nas", KEY))
    monkeypatch.setenv("HOMELAB_SCHEDULE_DIR", str(tmp_path))
    lab.shell("pve1", f"pvesh create /pools --poolid {NAME}-paused --comment other")

    schedule_control.pause(context)
    schedule_control.resume(context, NAME, is_forced=False)

    with pytest.raises(Failed, match="paused"):
        schedule_control.require_no_pause(context)
    schedule_control.resume(context, NAME, is_forced=True)
    schedule_control.require_no_pause(context)


def test_schedule_needs_one_host_that_confirms_its_token(lab, context, monkeypatch, tmp_path):
    monkeypatch.setenv("HOMELAB_SCHEDULE_DIR", str(tmp_path))
    with pytest.raises(Refused):
        schedule_control.require_token(with_settings(context, api=context.config.api._replace(token=None)))
    lab.fault("node-down", node="pve1")
    schedule_control.require_token(context)
    assert lab.network.node(2) in access.connect_as_root(context).where

    lab.fault("node-down", node="pve2")
    lab.fault("node-down", node="pve3")

    with pytest.raises(Unreachable):
        schedule_control.require_token(context)
    schedule_control.pause(with_settings(context, schedule=ScheduleConfig("me@nas", KEY)))
    assert "cannot pause the schedule" in context.report.warnings[-1]


def test_nothing_is_installed_after_destroy_or_without_an_editable_file(context, monkeypatch):
    harmless = UnfinishedWork(WorkKind.REPAIR, "a repair is not finished", "homelab")
    monkeypatch.setattr(workflow, "list_unfinished", lambda _: [harmless])
    destroyed.write_marker(context.state_dir, [])
    with pytest.raises(Failed, match="has deleted the VMs"):
        workflow.install(context, context.config, "pve1", None, assume_yes=True)
    monkeypatch.setenv("SCHEDULE_ON", "pve1")
    with pytest.raises(Failed, match="environment variables"):
        workflow.install(context, context.config, "pve1", None, assume_yes=True)

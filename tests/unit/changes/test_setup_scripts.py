"""What is said about the setup script of a VM that exists already."""

from pathlib import Path

import pytest

from homelab.changes.setup_scripts import SetupScripts, list_unconfigured, list_unreadable
from homelab.model import Action, Plan, Verdict
from homelab.model.settings import ScriptSource
from unit.builders import k3s_cluster, node_config, node_facts, node_plan, vm
from unit.contexts import context


def plan_with(script, **block):
    config = node_config(setup_scripts=(ScriptSource("VM_SETUP_SCRIPT", script),), **block)
    return Plan((node_plan(Action.KEEP, node_facts(Verdict.HEALTHY, vm(), config=config)),), k3s_cluster())


@pytest.mark.parametrize("is_enabled", [True, False])
def test_rebuild_for_a_new_script_is_suggested_only_for_an_enabled_vm(tmp_path, is_enabled):
    script = tmp_path / "setup.sh"
    script.write_text("#!/bin/sh\ntrue\n")

    changes = SetupScripts(context(None), None).find(plan_with(script, is_enabled=is_enabled))

    assert [change.cure.endswith(" rebuild k3s-vm-pve1") for _, change in changes] == [True] * is_enabled


def test_missing_script_is_a_warning_and_no_change(tmp_path):
    plan = plan_with(tmp_path / "missing.sh")

    (warning,) = list_unreadable(plan)

    assert "missing.sh" in warning.what
    assert warning.what.endswith("this blocks rebuilds of the VMs that use it")
    assert list(SetupScripts(context(None), None).find(plan)) == []


@pytest.mark.parametrize(
    ("notes", "block", "is_named"),
    [
        ("homelab: setup script 0a1b", {}, True),
        ("homelab: setup script 0a1b", {"setup_scripts": (ScriptSource("VM_SETUP_SCRIPT", Path("a.sh")),)}, False),
        ("homelab: setup script 0a1b", {"is_enabled": False}, False),
        ("", {}, False),
    ],
)
def test_script_that_only_the_notes_record_is_a_warning(notes, block, is_named):
    facts = node_facts(Verdict.HEALTHY, vm({"description": notes}), config=node_config(**block))

    warnings = list_unconfigured(Plan((node_plan(Action.KEEP, facts),), k3s_cluster()))

    assert ["k3s-vm-pve1" in warning.what for warning in warnings] == [True] * is_named

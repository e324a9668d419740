"""Whether the API token and the host allow new settings and options for a VM that exists."""

from contextlib import nullcontext
from unittest.mock import Mock

import pytest

from homelab.errors import NodeFailed
from homelab.model import GIB, Action, Verdict
from homelab.model.settings import ApiToken, Secret, VmOption
from homelab.vm_manager.preflight.new_settings import RestartPreflight
from homelab.vm_manager.preflight.option_checks import find_problem
from support.changes import replace
from unit.builders import CONFIG, HOST, STORAGE, node_config, node_facts, node_plan, vm
from unit.contexts import context

TOKEN = ApiToken("homelab@pve", "run", Secret("a-secret"))
GRANTED = dict.fromkeys(("VM.PowerMgmt", "VM.Config.Options", "VM.Config.HWType"), True)


def context_with(*, uses_ssh=False, release="9.2", is_sparse=False):
    pve = Mock(**{"host.return_value": HOST, "release.return_value": release, "granted.return_value": GRANTED})
    pve.uses_ssh.return_value = uses_ssh
    pve.storages.return_value = [replace(STORAGE, free_bytes=100 * GIB)]
    pve.is_sparse.return_value = is_sparse
    return context(pve, config=replace(CONFIG, api=replace(CONFIG.api, token=TOKEN)))


@pytest.mark.parametrize(
    ("uses_ssh", "can_switch", "is_refused"), [(False, False, True), (False, True, False), (True, False, False)]
)
def test_token_that_may_not_change_the_memory_blocks_the_restart_unless_root_can(uses_ssh, can_switch, is_refused):
    run = context_with(uses_ssh=uses_ssh)
    run.pve.link.return_value.switch_to_ssh.return_value = can_switch
    node = node_plan(Action.KEEP, node_facts(Verdict.HEALTHY, vm()))

    with pytest.raises(NodeFailed, match=r"the API token lacks VM\.Config\.Memory") if is_refused else nullcontext():
        RestartPreflight(run).check(node, vm().config, vm().config, {"memory": "4096"})


def find_option_problem(name, value, **host):
    block = node_config(options=(VmOption(name, value, "VM_OPTIONS"),))
    return find_problem(context_with(**host), block, 107, vm().config)


@pytest.mark.parametrize(
    ("name", "value", "host", "why"),
    [
        ("allow-ksm", "0", {"release": "8.4"}, "it needs Proxmox VE 9.1, and pve1 has 8.4"),
        ("rng0", "source=/dev/hwrng", {}, "the API token lacks Mapping.Use on /mapping/hwrng"),
        ("startup", "order=2", {}, "the API token lacks Sys.Modify on /"),
        ("scsi1", "local-zfs:200", {"uses_ssh": True}, "are needed on local-zfs, but only 100 GiB are free"),
    ],
)
def test_option_that_proxmox_would_reject_is_refused_in_advance(name, value, host, why):
    assert find_option_problem(name, value, **host).why.endswith(why)


def test_thin_disk_may_be_larger_than_the_free_space():
    assert find_option_problem("scsi1", "local-zfs:200", uses_ssh=True, is_sparse=True) is None

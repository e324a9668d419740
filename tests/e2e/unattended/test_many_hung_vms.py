"""A schedule that finds many hung VMs does not ask about each of them again for every other one."""

import re
from collections import Counter

from support.scenarios import world
from support.scenarios.long_waits import with_sparse_polling
from support.scenarios.one_host import later_blocks

FIRST_AGENT = 103
"""The three VMs before this one are servers."""


def hang_vms(lab, homelab, clock, per_node, first_vmid):
    """Let the VMs from this VMID on hang, and return a function that starts a scheduled run after some minutes."""
    lab.reset("healthy", per_node=per_node)

    def run(minutes):
        clock.advance(60 * minutes)
        before = len(lab.requests)
        homelab("--cron", "--every", "2", BACKUP_DIR="off", **later_blocks(lab, per_node))
        return lab.requests[before:]

    run(20)
    for vmid, vm in lab.snapshot()["vms"].items():
        if int(vmid) >= first_vmid:
            lab.fault("panic", machine=vm["config"]["name"])
    return run


def count_by_agent(requests):
    vmids = (int(match[1]) for request in requests if (match := re.search(r"/qemu/(\d+)/", request.path or "")))
    return Counter(vmid for vmid in vmids if vmid >= FIRST_AGENT)


@with_sparse_polling
def test_requests_for_each_hung_vm_do_not_grow_with_their_number(lab, homelab, shared_clock):
    runs = {}
    for per_node in (2, 3):
        run = hang_vms(lab, homelab, shared_clock, per_node, first_vmid=100)
        runs[per_node] = (run(6), run(30))
        assert world.all_ready(lab)

    for few, many in zip(runs[2], runs[3], strict=True):
        assert len(many) / 9 < 1.1 * len(few) / 6
        assert count_by_agent(many).total() / 6 < 1.1 * count_by_agent(few).total() / 3


@with_sparse_polling
def test_tag_on_a_hung_agent_holds_back_the_next_restart_of_the_same_run(lab, homelab, shared_clock):
    run = hang_vms(lab, homelab, shared_clock, 2, FIRST_AGENT)
    run(6)

    def tag_last_agent(request):
        if request.path and request.path.endswith("/103/status/start"):
            lab.later(1, lambda: lab.shell("pve3", "qm set 105 --tags 'homelab;homelab-agent;homelab-keep'"))

    lab.on_request(tag_last_agent)
    started = [request.path for request in run(30) if (request.path or "").endswith("/status/start")]

    assert started == ["/nodes/pve1/qemu/103/status/start"]

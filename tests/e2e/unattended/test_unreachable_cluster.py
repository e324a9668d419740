"""A cluster whose nodes are Ready is not healthy if nobody can reach it."""

import json

from support.scenarios.world import NAME


def test_taken_virtual_ip_and_dead_gateway_are_reported_and_nothing_is_restarted(lab, homelab, receiver, shared_clock):
    lab.reset("self-founded", servers=1)
    vip = lab.network.guest(200)
    assert homelab(K3S_VIP=vip).exit_code == 0
    shared_clock.advance(24 * 3600)  # the next backup is due, and with it the checks that need a login
    lab.fault("neighbour", address=vip, mac="02:11:22:33:44:55", state="REACHABLE")
    lab.fault("dead-address", address=lab.shell(NAME, "ip -4 route show default").split()[2], machine=NAME)
    lab.fault("guest-ssh", machine=NAME)
    count = len(lab.requests)

    status = json.loads(homelab("status", "--json", K3S_VIP=vip).out)
    run = homelab("--cron", K3S_VIP=vip, NOTIFY_URL=f"{receiver.url}/notify")

    assert {cause["kind"] for cause in status["causes"]} == {"vm-network", "virtual-ip-unanswered"}
    assert (status["is_healthy"], status["exit_code"], run.exit_code) == (False, 0, 0), run.text
    (alert,) = receiver.taken()
    assert alert.title.endswith(f"{NAME} is cut off from the network: needs attention")
    assert "02:11:22:33:44:55" in alert.text
    assert not [request for request in lab.requests[count:] if request.is_write and "/status/" in request.path]

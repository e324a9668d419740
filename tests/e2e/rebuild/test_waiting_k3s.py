"""k3s neither exits nor comes up on a new OS. A node that was Ready goes back, and any other is offered `undo`."""

from pvelab.lab import Lab
from support.scenarios.harness import Homelab
from support.scenarios.interruptions import killed_at_command
from support.scenarios.long_waits import with_sparse_polling
from support.scenarios.vpn import depend_on_vpn
from support.scenarios.world import all_ready, system_disk, until_not_ready, vm_on

pytestmark = with_sparse_polling

SERVER = "k3s-vm-pve1"
AGENT = "k3s-vm-pve3"
VOLUME = "/var/lib/rancher/k3s/storage/photos"


def test_only_server_goes_back_with_its_volumes_even_if_the_run_is_killed(lab: Lab, homelab: Homelab) -> None:
    lab.reset("self-founded", servers=1)
    depend_on_vpn(lab, SERVER)
    lab.shell(SERVER, f"mkdir -p {VOLUME}; echo cat > {VOLUME}/first")
    old_os = system_disk(vm_on(lab, "pve1")[1])
    with killed_at_command("NRestarts"):
        homelab("rebuild", SERVER, "--yes")
    assert system_disk(vm_on(lab, "pve1")[1]) != old_os

    run = homelab()

    assert (run.exit_code, system_disk(vm_on(lab, "pve1")[1]), all_ready(lab)) == (3, old_os, True), run.text
    assert "The new OS lacked your changes to the old one: file /etc/wireguard." in run.err
    assert lab.shell(SERVER, f"cat {VOLUME}/first") == "cat\n"


def test_run_that_resumes_a_rebuild_hours_later_keeps_the_new_os_and_offers_undo(lab, homelab, shared_clock):
    lab.reset("self-founded", servers=1)
    depend_on_vpn(lab, AGENT)
    old_os = system_disk(vm_on(lab, "pve3")[1])
    with killed_at_command("NRestarts"):
        homelab("rebuild", AGENT, "--yes")
    shared_clock.advance(3 * 3600)

    run = homelab()

    assert (run.exit_code, system_disk(vm_on(lab, "pve3")[1]) != old_os) == (3, True), run.text
    assert f"undo {AGENT}" in run.err

    undo = homelab("undo", AGENT, "--yes")

    assert (undo.exit_code, system_disk(vm_on(lab, "pve3")[1]), all_ready(lab)) == (0, old_os, True), undo.text


def test_vm_that_was_not_ready_keeps_its_new_os_until_the_owner_undoes_the_rebuild(lab: Lab, homelab: Homelab) -> None:
    lab.reset("self-founded", servers=1)
    depend_on_vpn(lab, AGENT)
    lab.shell(AGENT, "systemctl stop k3s-agent")
    until_not_ready(lab, AGENT)
    old_os = system_disk(vm_on(lab, "pve3")[1])

    run = homelab("rebuild", AGENT, "--yes")

    assert run.exit_code == 3, run.text
    assert system_disk(vm_on(lab, "pve3")[1]) != old_os
    assert f"undo {AGENT}" in run.err
    assert f"undo {AGENT}" in homelab("status").out

    undo = homelab("undo", AGENT, "--yes")

    assert (undo.exit_code, system_disk(vm_on(lab, "pve3")[1]), all_ready(lab)) == (0, old_os, True), undo.text

"""A command that waits for a node ends early if its k3s exits at every start, and quotes the reason."""

from pvelab.lab import Lab
from support.clock import SteppingClock
from support.scenarios.harness import Homelab
from support.scenarios.world import NAME, ONLY_PVE3, address, all_ready, k3s, power_off

CONFIG = "/etc/rancher/k3s/config.yaml"


def test_restart_quotes_the_fatal_line_and_its_hint_brings_the_server_back(
    lab: Lab, homelab: Homelab, shared_clock: SteppingClock
) -> None:
    lab.reset("self-founded")
    lab.shell(NAME, f"cp {CONFIG} /root/good.yaml; grep -v '^token:' /root/good.yaml > {CONFIG}")
    lab.shell(NAME, f"echo 'token: before-the-rotation' >> {CONFIG}")
    began = shared_clock.now()

    run = homelab("restart", NAME, "--yes")

    assert run.exit_code == 1, run.text
    assert "bootstrap data already found and encrypted with different token" in run.err
    assert f"Set token in {CONFIG} on {NAME}" in run.err
    assert shared_clock.now() - began < 240
    lab.shell(NAME, f"cp /root/good.yaml {CONFIG}")
    lab.wait_until(lambda: all_ready(lab))
    assert not k3s(lab)["nodes"][NAME]["unschedulable"]


def test_run_that_starts_the_only_server_quotes_why_it_exits(
    lab: Lab, homelab: Homelab, shared_clock: SteppingClock
) -> None:
    lab.reset("bare")
    assert homelab("create-cluster", K3S_EXISTING_NODE_IP=None, **ONLY_PVE3).exit_code == 0
    settings = {"K3S_EXISTING_NODE_IP": address(lab, NAME), **ONLY_PVE3}
    lab.shell(NAME, f"echo 'kube-apiserver-arg: [audit-policy-file=/etc/audit.yaml]' >> {CONFIG}")
    power_off(lab, "pve3")
    began = shared_clock.now()

    run = homelab(**settings)

    assert run.exit_code == 3, run.text
    assert "apiserver exited: open /etc/audit.yaml: no such file or directory" in run.err
    assert shared_clock.now() - began < 180
    assert "k3s exits on" not in homelab("status", **settings).out  # the VM may still be booting
    lab.wait_until(lambda: shared_clock.now() - began > 360, timeout_s=400)
    for command in ("status", "--cron"):
        assert "open /etc/audit.yaml: no such file or directory" in homelab(command, **settings).text

"""k3s units that others have written, under real systemd. To run it:

scripts/real-guests stories tests/e2e/rebuild/test_foreign_unit_on_real_linux.py -n0 -s
"""

import shlex

import pytest

from support.scenarios.on_real_linux import paste_ssh_lines, succeeds
from support.scenarios.world import NAME, ONLY_PVE3, k3s, ready_members

pytestmark = pytest.mark.skipif("not config.getoption('--real-guests')")

UNITS = "/etc/systemd/system"
VOLUME = "/var/lib/rancher/k3s/storage/pvc-1"
APP = f"""
cd {VOLUME}
trap exit TERM
while true; do
    line=$(date +%s%N) && echo $line >> written && echo $line >> /root/confirmed
    sleep 0.05
done
"""
"""Like a pod, it keeps the directory that it started with, even if another one is mounted over it."""
STARTS_APP = "[Service]\nExecStartPost=-systemd-run --unit=app --collect --slice=kubepods.slice sh /root/app.sh"
INSTALL_AS_PLAYBOOK = f"""
set -e
systemctl disable --now k3s-agent
mv {UNITS}/k3s-agent.service {UNITS}/k3s-node.service
mkdir -p {VOLUME} {UNITS}/k3s-node.service.d
echo {shlex.quote(APP)} > /root/app.sh
echo {shlex.quote(STARTS_APP)} > {UNITS}/k3s-node.service.d/app.conf
systemctl daemon-reload
systemctl enable --now k3s-node
"""
COMMENTED = """[Service]
ExecStart=
ExecStart=/usr/local/bin/k3s agent \\
#   --data-dir /srv/old \\
    ; don't remove the next flag
    --node-label tier=edited
"""
WATCHDOG = """[Service]
ExecStart=/bin/sh -c 'while sleep 60; do pgrep -f "k3s agent" || logger k3s agent is down; done'
[Install]
WantedBy=multi-user.target
"""
EDIT_AS_OWNER = f"""
set -e
systemctl disable --now k3s-agent
mv {UNITS}/k3s-agent.service {UNITS}/k3s-node.service
echo {shlex.quote(COMMENTED)} >> {UNITS}/k3s-node.service
chmod 600 {UNITS}/k3s-node.service
echo {shlex.quote(WATCHDOG)} > {UNITS}/k3s-watchdog.service
systemctl daemon-reload
systemctl enable --now k3s-node k3s-watchdog
"""


@pytest.mark.real_guests
def test_move_is_refused_until_the_printed_rename_and_then_loses_no_write(lab, homelab):
    def read_app_pid():
        return lab.shell(NAME, "systemctl show -p MainPID --value app").strip()

    lab.reset("healthy", disks=1, datastore="sqlite", without="pve1+pve2")
    lab.shell(NAME, INSTALL_AS_PLAYBOOK)
    first_pid = read_app_pid()

    refused = homelab("data-disk", NAME, **ONLY_PVE3)

    assert (refused.exit_code, lab.writes) == (3, []), refused.text
    assert paste_ssh_lines(lab, NAME, refused.text) == 1
    lab.wait_until(lambda: lab.shell(NAME, "systemctl is-active k3s-agent | cat") == "active\n")
    assert read_app_pid() == first_pid != "0"

    succeeds(homelab, "data-disk", NAME, **ONLY_PVE3)

    assert read_app_pid() not in (first_pid, "0")
    lab.shell(NAME, "systemctl stop app && findmnt /var/lib/rancher")
    confirmed = set(lab.shell(NAME, "cat /root/confirmed").split())
    lost = confirmed - set(lab.shell(NAME, f"cat {VOLUME}/written").split())
    print(f"{refused.text}\n{len(lost)} of {len(confirmed)} writes were lost")  # noqa: T201
    assert confirmed and not lost


@pytest.mark.real_guests
def test_private_unit_with_comments_is_read_as_systemd_reads_it_and_a_watchdog_is_not_k3s(lab, homelab):
    lab.reset("healthy", disks=1, datastore="sqlite", without="pve1+pve2")
    lab.shell(NAME, EDIT_AS_OWNER)
    unit = lab.shell(NAME, f"cat {UNITS}/k3s-node.service")
    assert "k3s agent --node-label tier=edited ;" in lab.shell(NAME, "systemctl show -p ExecStart k3s-node")
    lab.shell(NAME, "systemctl stop k3s-node")
    lab.shell("k3s-server", f"kubectl delete node {NAME}")
    lab.wait_until(lambda: NAME not in k3s(lab)["nodes"])

    assert "joined cluster again as agent" in succeeds(homelab, **ONLY_PVE3)
    assert NAME in ready_members(lab)

    refused = homelab("data-disk", NAME, **ONLY_PVE3)

    assert (refused.exit_code, "watchdog" in refused.text) == (3, False), refused.text
    assert paste_ssh_lines(lab, NAME, refused.text) == 1
    assert lab.shell(NAME, f"cd {UNITS}; ls k3s*.service").split() == ["k3s-agent.service", "k3s-watchdog.service"]
    assert lab.shell(NAME, f"cat {UNITS}/k3s-agent.service") == unit

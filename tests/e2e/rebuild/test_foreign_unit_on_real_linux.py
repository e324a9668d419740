"""A k3s unit of another name under real systemd, with an app that keeps writing. To run it:

scripts/real-guests stories tests/e2e/rebuild/test_foreign_unit_on_real_linux.py -n0 -s
"""

import shlex

import pytest

from support.scenarios.on_real_linux import paste_ssh_lines, succeeds
from support.scenarios.world import NAME, ONLY_PVE3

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

"""A disk that refuses writes while its node stays Ready."""

from support.scenarios.on_real_linux import succeeds
from support.scenarios.world import NAME, ONLY_PVE3

FINDING = f"{NAME} cannot write to its data disk"


def test_daily_check_reports_a_read_only_data_disk_and_the_advised_restart_cures_it(lab, homelab, shared_clock):
    succeeds(homelab, **ONLY_PVE3)
    shared_clock.advance(1000)
    lab.fault("read-only-disk", machine=NAME)

    homelab("--cron", "--every", "2", **ONLY_PVE3)
    shared_clock.advance(300)
    run = homelab("--cron", "--every", "2", **ONLY_PVE3)

    assert (FINDING in run.text, f"restart {NAME}" in run.text, run.exit_code) == (True, True, 0), run.text
    assert FINDING in homelab("status", **ONLY_PVE3).text

    succeeds(homelab, "restart", NAME, "--yes", **ONLY_PVE3)
    assert FINDING not in homelab("status", **ONLY_PVE3).text
    assert lab.shell(NAME, "cd /var/lib/homelab/data; echo works > file; cat file") == "works\n"

"""The quick start on three hosts, on the day on which the schedule renews k3s' certificates."""

from support.quick_start import DAY
from support.scenarios import world
from support.screens import read_day


def test_renewed_certificates(lab, home, screens):
    home.tick(280 * DAY, every=280 * DAY)
    home.taken()
    home.tick(6 * DAY, every=6 * DAY)

    day = read_day(home)

    assert "certificates were renewed" in day.text
    assert (len(world.ready_members(lab)), day.urgent_alerts, day.exit_code) == (3, "", 0)
    assert day.text == screens

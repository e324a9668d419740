"""`status`, `doctor` and the notifications name the same cause. `scripts/bench --agreement` tries every fault."""

import pytest

from bench.agreement import observe
from support.output import unwrapped
from support.scenarios.long_waits import with_sparse_polling


@with_sparse_polling
@pytest.mark.parametrize(
    ("fault", "before", "after"), [("panic", ["vm-hung"], []), ("node-down", ["host-offline"], ["host-offline"])]
)
def test_status_doctor_and_the_notification_agree(lab, homelab, shared_clock, receiver, fault, before, after):
    lab.reset("self-founded")

    def run(*words):
        return homelab(*words, NOTIFY_URL=f"{receiver.url}/notify", BACKUP_DIR="off").text

    environment = {"HOME": str(homelab.home), "PATH": "/usr/bin:/bin", "XDG_STATE_HOME": str(homelab.home / "state")}
    environment["HOMELAB_ENV"] = str(homelab.home / "lab.env")

    views = observe(lab, shared_clock, receiver, run, environment, fault)

    assert list(views.list_disagreements()) == [], views
    assert [cause["kind"] for cause in views.status["causes"]] == before
    assert [cause["kind"] for cause in views.status_after["causes"]] == after
    for screen in (views.doctor, "\n".join(views.screens[0])):
        assert unwrapped(screen).startswith(views.status["causes"][0]["what"])
    assert "pve3  ok" not in views.doctor

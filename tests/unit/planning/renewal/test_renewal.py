"""Which VM gets a fresh OS, which only updates, in what order and when."""

import pytest

from homelab.config.parsers import BadValue, window
from homelab.errors import Problem
from homelab.model import DAY_S, Action, DataMigration, Guard, KnownImage, Verdict
from homelab.planning.renewal.releases import ReleaseChange
from homelab.planning.renewal.renew import (
    RenewalKind,
    is_due,
    is_just_renewed,
    plan_renewal,
    plan_updates,
    sort_steps,
    with_customizations,
)
from homelab.state.vm_notes import format_time
from unit.builders import agent_node, k3s_cluster, k3s_node, node_facts, node_plan, past, vm

OLD, NEW = KnownImage("a" * 64, 1000.0 * DAY_S), KnownImage("b" * 64, 1030.0 * DAY_S)
DISK = {"scsi20": "vmdata:vm-107-disk-1,serial=homelab-data,size=84G"}


def planned(action=Action.REPLACE, image=OLD, *, number=1, facts=None, **changes):
    """What `--replace` would do with a VM that runs, and was made from an image."""
    values = {"name": f"k3s-vm-pve{number}", "tags": "homelab", "smbios1": f"uuid=vm{number}", **DISK}
    found = vm(values | changes.pop("values", {}), vmid=106 + number)
    seen = {"verdict": Verdict.HEALTHY, "is_changeable": True, "past": past(image=image), **(facts or {})}
    return node_plan(action, node_facts(seen.pop("verdict"), found, number=number, **seen), **changes)


def work(node, newest=NEW, *, is_named=False):
    return plan_renewal(node, newest, is_named=is_named)


KEPT = {"action": Action.KEEP, "problem": Problem("not replaced", "it uses host hardware", "--replace it")}
HARDWARE = Guard("it uses host hardware", "--replace it")
VOLUMES = Guard("data that exists only on this VM would be lost", "", protects_k3s=True, protects_data=True)
HA = Guard("it is managed by Proxmox HA", "ha-manager remove vm:107", is_absolute=True)


@pytest.mark.parametrize(
    ("node", "wanted", "when_named"),
    [
        (planned(), RenewalKind.FRESH, RenewalKind.FRESH),
        (planned(image=KnownImage("b" * 12)), RenewalKind.UPDATES, RenewalKind.FRESH),
        (planned(image=None), RenewalKind.FRESH, RenewalKind.FRESH),
        (
            planned(values={"description": f"homelab: not renewed with image {'b' * 12}"}),
            RenewalKind.NOTHING,
            RenewalKind.FRESH,
        ),
        (
            planned(values={"description": f"homelab: not renewed with image {'a' * 12}"}),
            RenewalKind.FRESH,
            RenewalKind.FRESH,
        ),
        (planned(values={"tags": "homelab-agent"}), RenewalKind.NOTHING, RenewalKind.FRESH),
        (planned(values={"tags": "homelab;homelab-keep"}), RenewalKind.NOTHING, RenewalKind.FRESH),
        (planned(**KEPT, facts={"guards": (HARDWARE,)}), RenewalKind.UPDATES, RenewalKind.NOTHING),
        (planned(**KEPT, facts={"guards": (HA,)}), RenewalKind.NOTHING, RenewalKind.NOTHING),
        (planned(facts={"verdict": Verdict.STOPPED}), RenewalKind.NOTHING, RenewalKind.NOTHING),
        (planned(facts={"verdict": Verdict.UNKNOWN}), RenewalKind.NOTHING, RenewalKind.NOTHING),
        (planned(facts={"is_changeable": False}), RenewalKind.NOTHING, RenewalKind.NOTHING),
    ],
    ids=[
        "older-image",
        "newest-image",
        "unknown-image",
        "refused-image",
        "other-refused-image",
        "not-ours",
        "kept-by-tag",
        "hardware",
        "ha",
        "stopped",
        "unknown",
        "busy",
    ],
)
def test_renewal_action_depends_on_the_vm_state(node, wanted, when_named):
    assert (work(node).work, work(node, is_named=True).work) == (wanted, when_named)


def test_vm_with_one_disk_gets_a_data_disk_first_which_keeps_its_volumes():
    node = planned(facts={"data_migration": DataMigration.LIVE}, values={"scsi20": "none"})
    without_member = planned(**KEPT, facts={"guards": (VOLUMES,)}, values={"scsi20": "none"})

    assert work(node)[1] is RenewalKind.FRESH and work(node).moves_data
    assert work(without_member).work is RenewalKind.UPDATES


@pytest.mark.parametrize(
    ("facts", "action"),
    [
        ({}, Action.PATCH),
        ({"is_changeable": False}, Action.KEEP),
        ({"verdict": Verdict.UNFINISHED}, Action.KEEP),
    ],
    ids=["as-before", "busy", "unfinished"],
)
def test_updates_are_skipped_if_the_vm_changed_before_its_turn(facts, action):
    plan = plan_updates(planned(facts=facts).facts)

    assert (plan.action, plan.problem is None) == (action, action is Action.PATCH)


def test_without_a_known_newest_image_only_packages_are_updated():
    assert (work(planned(), None).work, work(planned(), None, is_named=True).work) == (
        RenewalKind.UPDATES,
        RenewalKind.FRESH,
    )


def test_user_additions_on_the_os_disk_are_reported_and_kept():
    step = with_customizations(work(planned()), "package htop")

    assert (step.work, step.why) == (RenewalKind.UPDATES, "a rebuild would not keep package htop")
    assert "renew k3s-vm-pve1" in step.cure


def test_agents_come_first_and_the_server_that_answers_last():
    members = [k3s_node(f"k3s-vm-pve{number}", system_uuid=f"vm{number}") for number in (1, 2)]
    agent = agent_node("k3s-vm-pve3", system_uuid="vm3")
    k3s = k3s_cluster(*members, agent)._replace(answered_by="k3s-vm-pve1")

    steps = sort_steps([work(planned(number=number)) for number in (1, 2, 3)], k3s)

    assert [step.name for step in steps] == ["k3s-vm-pve3", "k3s-vm-pve2", "k3s-vm-pve1"]


@pytest.mark.parametrize(
    ("node", "is_old"),
    [
        (planned(), True),
        (planned(image=NEW), False),
        (planned(image=None), True),
        (planned(values={"description": "homelab: packages updated 1972-10-20T00:00:00Z"}), False),
    ],
    ids=["old-image", "new-image", "unknown", "updated"],
)
def test_age_of_an_os_counts_from_its_image_or_its_last_updates(node, is_old):
    assert is_due(node, now=1045 * DAY_S, after_days=30) == is_old


@pytest.mark.parametrize(
    ("text", "inside", "outside"),
    [
        ("02:00-05:00", (120, 299), (119, 300)),
        ("22:30 - 4", (1350, 0, 239), (1349, 240)),
        ("2.15\u20133.15", (135, 194), (134, 195)),
        ("00:00-24:00", (0, 1439), ()),
    ],
)
def test_window_accepts_common_formats(text, inside, outside):
    assert all(window(text).has(minute) for minute in inside)
    assert not any(window(text).has(minute) for minute in outside)


@pytest.mark.parametrize("text", ["02:00", "25:00-26:00", "02:70-03:00", "03:00-03:00", "night", "24:30-25", "24-0"])
def test_invalid_window_is_refused(text):
    with pytest.raises(BadValue):
        window(text)


@pytest.mark.parametrize(
    ("installed", "wanted", "unnamed"),
    [
        ("Ubuntu 26.04", "Ubuntu 24.04", RenewalKind.UPDATES),
        ("Ubuntu 24.04", "Ubuntu 26.04", RenewalKind.FRESH),
        ("Ubuntu 24.04", "Debian 13", RenewalKind.FRESH),
        ("Ubuntu 24.04", "golden.img", RenewalKind.FRESH),
    ],
)
def test_vm_gets_an_older_release_only_if_it_is_named(installed, wanted, unnamed):
    release = ReleaseChange(installed, wanted)

    assert plan_renewal(planned(), NEW, is_named=False, release=release).work is unnamed
    assert plan_renewal(planned(), NEW, is_named=True, release=release).work is RenewalKind.FRESH


@pytest.mark.parametrize("event", ["replaced", "packages updated"])
@pytest.mark.parametrize(("image", "age_s", "is_done"), [(NEW, 3599, True), (NEW, 3600, False), (OLD, 1, False)])
def test_vm_with_the_newest_image_counts_as_renewed_for_an_hour(event, image, age_s, is_done):
    node = planned(image=image, values={"description": f"homelab: {event} {format_time(20_000 * DAY_S)}"})

    assert is_just_renewed(work(node), 20_000 * DAY_S + age_s) is is_done

"""`homelab offsite`, and what the schedule then sends, expires and reports."""

import re
from unittest import mock

import pytest

from support import offsite
from support.offsite import ADDRESS, CLAIM, PHOTO, SECRETS, VM, list_copies, name_volume, pass_nights
from support.quick_start import DAY

LOGIN = SECRETS["OFFSITE_LOGIN"]


@pytest.fixture
def home(quick_start):
    home = quick_start("bare", **offsite.ONE_VM)
    offsite.add_photo(home)
    return home


@pytest.fixture
def sending_home(home):
    home.must("offsite", ADDRESS, **SECRETS)
    return home


def list_host_files(lab):
    """Return the secrets and the cache."""
    return [path for path in lab.files("pve1") if "homelab-offsite" in path]


def read_alerts(home):
    return [f"{message.title}\n{message.text}" for message in home.taken() if "off-site" in message.title]


def test_owner_turns_it_on_at_a_terminal_and_off_again(lab, home, monkeypatch):
    monkeypatch.setattr("homelab.cli.commands.offsite.credentials.LETTERS", "z")
    passphrase = "zzzz-zzzz-zzzz-zzzz-zzzz"
    before = home.env.read_text()
    assert home.hints(home.must("offsite").text) == [["offsite", "ADDRESS"]]
    for typed, cause in (
        ("\n", "needs a login"),
        (f"{LOGIN}\nn\n", "declined"),
        (f"{LOGIN}\ny\n\na\nb\nc\n", "is wrong"),
    ):
        refused = home.laptop("offsite", ADDRESS, typed=typed)
        assert refused.exit_code == 2
        assert cause in refused.text
    assert "set OFFSITE_PASSPHRASE" in home.laptop("offsite", ADDRESS, OFFSITE_LOGIN=LOGIN).text
    assert (home.env.read_text(), offsite.has_repository(lab)) == (before, False)

    run = home.must("offsite", ADDRESS, typed=f"{LOGIN}\ny\n\nzzzz\n {passphrase}\n")

    shown_once, afterwards = run.err.split("\x1b[?1049l")
    assert (shown_once.count(passphrase), passphrase in afterwards + run.out) == (1, False)
    assert re.search(r"The first night sends up to [\d.]+ GiB", run.out)
    assert home.hints(run.out) == [["restore", ADDRESS, "HOST"]]
    assert f"no copy of {VM} or the cluster's state" in home.must("status").text
    assert "no backup of a VM" in home.must("offsite").text

    pass_nights(home)
    (copy,) = list_copies(lab)
    assert name_volume(copy) in home.must("offsite").out
    assert name_volume(copy) in home.must("backup", "--list").out
    assert re.search(
        rf"Off-site +{VM} 3h old, the cluster's state \d+h old\n +[\d.]+ .iB stored", home.must("status").out
    )

    machine = home.machines["pve1"]
    with mock.patch.multiple(machine, is_dead=True, before=lambda _words: machine.connect()):
        assert ["offsite", "--off"] in home.hints(home.laptop("offsite", "--off").text)
    assert "stay at" in home.must("offsite", "--off").text
    assert home.hints(home.must("offsite", "--off").text) == [["offsite", "ADDRESS"]]
    pass_nights(home)
    assert list_copies(lab) == [copy]
    assert list_host_files(lab) == []

    home.set(OFFSITE_PASSPHRASE="mistyped")
    assert "passphrase is wrong" in home.laptop("offsite", ADDRESS, OFFSITE_LOGIN=LOGIN).text
    home.must("offsite", ADDRESS, typed=f"{LOGIN}\n{passphrase}\n")
    home.tick()
    home.tick(180, every=180)
    assert (len(list_copies(lab)), len(list_copies(lab, "claim")), read_alerts(home)) == (2, 1, [])

    assert "stay at" in home.must("destroy", "--yes", "pve1").text
    assert len(list_copies(lab)) == 2
    assert list_host_files(lab) == []


def test_turning_it_off_deletes_the_secrets_of_an_address_whose_change_missed_the_schedule(lab, sending_home):
    home = sending_home
    home.tick()
    machine = home.machines["pve1"]
    dead = mock.patch.multiple(machine, is_dead=True, before=lambda _words: machine.connect())

    def lose_schedule(arrival):
        if " claim homelab-offsite-" in str(arrival):
            dead.start()

    with lab.listening(lose_schedule):
        changed = home.laptop("offsite", f"{ADDRESS}-2", **SECRETS)
    dead.stop()
    assert changed.exit_code == 1, changed.text
    assert any(path.endswith("/settings.json") for path in list_host_files(lab))

    home.must("offsite", "--off")

    assert list_host_files(lab) == []


def test_failing_uploads_get_one_alert_after_three_days_and_catch_up(lab, sending_home):
    home = sending_home
    pass_nights(home)
    offsite.set_reachable(lab, is_reachable=False)
    offsite.write_photo(home, "second")

    pass_nights(home, 2)
    assert read_alerts(home) == []
    assert "the last upload has failed" in home.must("status").text
    pass_nights(home, 2)
    first, *reminders = read_alerts(home)
    assert "has stopped" in first
    assert "does not answer" in first
    assert all("Reminder" in text for text in reminders)

    lab.shell(VM, f"rm {PHOTO} && sync")
    home.must("restore-volume", CLAIM)
    assert offsite.read_photo(home) == "second"

    offsite.set_reachable(lab, is_reachable=True)
    home.tick(6 * 60, every=180)
    assert len(list_copies(lab)) == 2
    assert "healthy again" in read_alerts(home)[-1]
    assert offsite.list_leaks(home, *(message.text for message in home.taken())) == []


def test_file_is_downloaded_only_if_the_owner_selects_or_confirms_that(lab, sending_home):
    home = sending_home
    pass_nights(home)
    offsite.delete_local_archives(lab)
    lab.shell(VM, f"rm {PHOTO} && sync")
    pass_nights(home)
    old, _new = list_copies(lab)

    refused = home.laptop("restore-volume", CLAIM, "--yes", typed="y\n")
    assert re.search(rf"To download [\d.]+ .iB .* --from {name_volume(old)}", " ".join(refused.text.split()))
    assert (refused.exit_code, offsite.read_photo(home)) == (1, "")
    assert "with a download of" in home.must("restore-volume", CLAIM, "--from", "1d", "--dry-run").text

    home.must("restore-volume", CLAIM, typed="y\n")
    assert offsite.read_photo(home) == "first"

    lab.shell(VM, f"rm {PHOTO} && sync")
    offsite.change_repository(lab, broken={old["id"]})
    assert "choose another one" in home.laptop("restore-volume", CLAIM, "--from", name_volume(old)).text
    offsite.change_repository(lab, broken=set())

    def cut_the_line(arrival):
        if "systemd-run" in arrival.command_line and "homelab-offsite:" in arrival.command_line:
            offsite.set_reachable(lab, is_reachable=False)

    with lab.listening(cut_the_line):
        assert "Run the same command again" in home.laptop("restore-volume", CLAIM, "--from", "1d").text
    offsite.set_reachable(lab, is_reachable=True)
    home.must("restore-volume", CLAIM, "--from", "1d")
    assert offsite.read_photo(home) == "first"


def test_damage_and_a_takeover_are_reported_within_hours(lab, sending_home):
    home = sending_home
    pass_nights(home)
    (old,) = list_copies(lab)
    offsite.change_repository(lab, broken={old["id"], list_copies(lab, ".tar.gz")[0]["id"]}, broken_part=2)
    home.clock.advance(6 * DAY * 60)

    pass_nights(home)
    assert ["damaged or lost data" in alert for alert in read_alerts(home)] == [True]
    listed = home.must("offsite").text
    assert f"{name_volume(old)} (damaged)" in listed
    assert "These backups of the state are damaged" in listed
    assert name_volume(old) not in home.must("backup", "--list").out
    pass_nights(home)
    assert old not in list_copies(lab)

    (claim,) = list_copies(lab, "claim")
    offsite.add_claim(lab, writer=f"{claim['writer'][:-8]}0123abcd")
    sent = list_copies(lab)
    home.taken()
    pass_nights(home)
    (alert,) = read_alerts(home)
    assert list_copies(lab) == sent

    cure = ("offsite", ADDRESS)
    assert f"homelab offsite {ADDRESS}" in alert
    assert "Take it over?" in home.laptop(*cure).text
    home.must(*cure, "--yes")
    home.tick(6 * 60, every=180)
    assert len(list_copies(lab)) == len(sent) + 1

    offsite.add_claim(lab, writer="homelab-0123abcd-0123abcd")
    assert "another cluster" in home.laptop("offsite", ADDRESS, "--yes").text

    offsite.delete_repository(lab)
    home.tick(24 * 60, every=180)
    assert f"no copy of {VM} or the cluster's state" in home.must("status").text


def test_recovery_takes_a_copy_only_if_it_is_newer_and_stops_if_it_cannot_tell(lab, sending_home):
    home = sending_home
    pass_nights(home)
    (local,) = (path for path in lab.files("pve1") | lab.files("pve2") | lab.files("pve3") if path.endswith(".vma.zst"))
    offsite.write_photo(home, "second")
    pass_nights(home)
    lab.fault("burnt-down")
    assert "homelab-offsite:" not in home.must("recover", "--dry-run").text

    for host in ("pve1", "pve2", "pve3"):
        for path in (path for path in lab.files(host) if path.endswith(".vma.zst") and path != local):
            lab.shell(host, f"rm {path}")
    offsite.set_reachable(lab, is_reachable=False)
    home.clock.advance(DAY * 60)
    refused = home.laptop("recover", VM, "--yes")
    assert ["recover", VM, "--force"] in home.hints(refused.text)
    assert not lab.snapshot()["vms"]

    offsite.set_reachable(lab, is_reachable=True)
    home.must("recover", VM, "--yes")
    assert offsite.read_photo(home) == "second"
    assert "is newer than the local backups" in home.must("restore-volume", CLAIM, "--dry-run").text


def test_home_that_could_not_be_restored_is_refused_with_its_cause(lab, quick_start):
    home = quick_start()

    def refuse(**variables):
        run = home.laptop("offsite", ADDRESS, "--yes", **SECRETS | variables)
        assert run.exit_code, run.text
        return run.text

    assert "Remove BACKUP_DIR=off" in refuse(BACKUP_DIR="off")
    with mock.patch("homelab.cli.commands.offsite.command.version", lambda: "99.0"):
        assert "does not run this version" in refuse()
    machine = home.machines["pve1"]
    with mock.patch.multiple(machine, is_dead=True, before=lambda _words: machine.connect()):
        assert "the schedule cannot be asked" in refuse()
    servers = [f"k3s-vm-pve{number}" for number in (1, 2, 3)]
    for server in servers:
        lab.shell(server, "systemctl stop k3s")
    assert "k3s does not answer" in refuse()
    assert not offsite.has_repository(lab)

    for server in servers:
        lab.shell(server, "systemctl start --no-block k3s")
    home.tick(4)
    assert "No VM has volumes" in home.must("offsite", ADDRESS, "--yes", **SECRETS).text
    offsite.change_repository(lab, copies=[])
    assert "has no backups from homelab yet" in home.must("offsite", ADDRESS, typed="y\n").text


def test_home_without_a_schedule_on_a_host_is_refused(lab, quick_start):
    home = quick_start(on="me@nas")

    run = home.laptop("offsite", ADDRESS, **SECRETS)

    assert (run.exit_code, home.hints(run.text)) == (2, [["schedule", "--on", "pve1"]])
    assert not offsite.has_repository(lab)
    home.set(OFFSITE=ADDRESS, **SECRETS)
    assert "only a schedule on a Proxmox host" in home.laptop("status").text

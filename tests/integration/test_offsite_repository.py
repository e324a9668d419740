"""The program for the off-site copy, with real restic and real servers. Some tests hold the emulator to the same."""

import os
import subprocess
import sys
import threading
import time
from pathlib import Path

import pytest

from homelab.clients.proxmox.host_programs import restic
from homelab.clients.proxmox.host_programs.source import join_modules
from homelab.clients.proxmox.offsite_repository import DamagedCopy, NoRepository, Upload, WrongPassphrase
from homelab.errors import Failed
from homelab.model.settings import Secret
from support import restic_servers
from support.offsite_hosts import CLUSTER, FIRST_NIGHT, PASSPHRASE, EmulatedHost, RealHost
from support.restic_servers import SECRET, USER
from support.vma_streams import read_disks

MIB = 1 << 20
SETTINGS = Upload("settings.json", FIRST_NIGHT, content='{"näme": 1}')
on_all = pytest.mark.parametrize("host", ["rest", "s3", "emulator"], indirect=True)
on_rest_and_emulator = pytest.mark.parametrize("host", ["rest", "emulator"], indirect=True)
on_real_servers = pytest.mark.parametrize("host", ["rest", "s3"], indirect=True)


@pytest.fixture
def host(request, tmp_path, monkeypatch):
    kind = getattr(request, "param", "rest")
    if kind == "emulator":
        yield EmulatedHost(*map(request.getfixturevalue, ("lab", "context", "shared_clock")))
        return

    restic_servers.require_programs()
    server = restic_servers.serving({"rest": "restic", "s3": "s3"}[kind], tmp_path / "server")
    with server as port, restic_servers.Proxy(port) as proxy:
        yield RealHost(kind, proxy, tmp_path, monkeypatch)


def assert_comes_back(host, upload):
    result, printed = host.download(upload.name)
    assert result.exit_code == 0, result.stderr
    assert read_disks(printed) == read_disks(Path(upload.command[-1]).read_bytes())


def run_restic(host, *words):
    variables = {"PATH": os.environ["PATH"], "RESTIC_PASSWORD": PASSPHRASE}
    return subprocess.check_output(["restic", "-q", "--no-cache", "-r", host.stored, *words], env=variables, text=True)


@on_all
def test_missing_repository_wrong_passphrase_and_wrong_login_each_get_their_cause(host, monkeypatch):
    with pytest.raises(NoRepository):
        host.repository.read_contents()
    host.claim()

    with pytest.raises(WrongPassphrase):
        host.open(passphrase=Secret("another")).read_contents()

    monkeypatch.setattr(restic, "OPEN_TIMEOUT_S", 10)  # restic would try a rejected S3 key again and again
    with pytest.raises(Failed, match=r"401 Unauthorized|Access Key Id") as refused:
        host.open(login=Secret("another:login")).read_contents()
    assert "login" in refused.value.cure


@on_all
def test_two_nights_are_listed_and_the_first_expires(host):
    host.claim()
    first, second = host.make_archive(1), host.make_archive(2)

    host.send(SETTINGS, first)
    state = host.send(SETTINGS, second)

    settings, old, new, claim = state.contents.copies
    assert (state.error, state.is_sending, state.ordered) == ("", False, [SETTINGS.name, second.name])
    assert (new.name, new.saved_at, new.label, new.cluster_id) == (second.name, second.saved_at, "dm0=", CLUSTER)
    assert min(new.size_bytes, state.stored_bytes) > MIB // 2
    assert state.contents == host.repository.read_contents()
    assert not state.contents.is_claimed_elsewhere
    assert (claim.label, host.repository.fetch(claim)) == ("public", b"private")
    assert host.repository.fetch(settings).decode() == SETTINGS.content

    assert host.send(SETTINGS, second, expired=[old]).contents.copies == [settings, new, claim]
    assert host.download(first.name)[0].exit_code == 1


@on_real_servers
def test_second_night_uploads_little_and_both_disks_come_back_byte_for_byte(host):
    host.claim()
    first, second = host.make_archive(1, size_mib=40), host.make_archive(2, size_mib=40)
    host.send(first)
    first_bytes = host.proxy.uploaded_bytes

    host.send(second)

    assert host.proxy.uploaded_bytes - first_bytes < 17 * MIB < 40 * MIB < first_bytes  # two chunks of at most 8 MiB
    assert_comes_back(host, first)
    assert_comes_back(host, second)
    assert not [command for command in host.commands if SECRET in str(command) or "k7qm" in str(command)]


@on_all
def test_cut_archive_gets_no_copy_and_does_not_hold_up_the_others(host):
    host.claim()

    state = host.send(host.make_archive(1, is_cut=True), whole := host.make_archive(2))

    assert host.list_names() == [whole.name]
    assert state.error
    assert state.failing_since
    assert host.send(whole).failing_since == 0


def test_archive_whose_reader_fails_at_the_end_gets_no_copy(host):
    host.claim()
    archive = host.make_archive(1)

    state = host.send(archive._replace(command=["sh", "-c", 'cat "$0"; exit 3', archive.command[-1]]))

    assert (host.list_names(), state.error) == ([], "sh has ended with exit code 3")


@on_real_servers
def test_killed_upload_resumes_without_sending_its_packs_again(host):
    host.claim()
    archive = host.make_archive(1, size_mib=64)
    is_killed = threading.Event()

    def hold_back_the_index(method, path):
        if method in ("POST", "PUT") and "/index/" in path and not is_killed.is_set():
            is_killed.wait(120)
            return 400
        return None

    host.proxy.refuse, host.is_killable = hold_back_the_index, True
    host.repository.start_upload(CLUSTER, [archive], ())
    restic_servers.wait_until(lambda: sum(pack.stat().st_size for pack in host.list_packs()) > 64 * MIB)
    assert host.repository.read_state().is_sending
    host.kill_unit()
    is_killed.set()
    assert (host.list_names(), len(list((host.stored / "locks").iterdir()))) == ([], 1)
    killed_bytes = host.proxy.uploaded_bytes

    state = host.send(archive)

    assert state.error == ""
    assert host.proxy.uploaded_bytes - killed_bytes < 32 * MIB
    assert_comes_back(host, archive)


@on_all
def test_damaged_pack_is_repaired_and_the_copy_that_stays_incomplete_is_named(host):
    host.claim()
    first, second = host.make_archive(1), host.make_archive(2)
    host.send(first)
    host.damage()
    assert restic.DAMAGED in host.download(first.name)[0].stderr
    with pytest.raises(DamagedCopy):
        host.repository.fetch(host.repository.read_contents().copies[0])

    state = host.send(second)

    (damaged,) = (copy for copy in state.contents.copies if copy.is_damaged)
    assert (damaged.name, state.error) == (first.name, "")
    assert state.damaged_at
    assert host.download(second.name)[0].exit_code == 0
    assert host.repository.read_contents() == state.contents

    host.make_check_due()
    state = host.send(second, expired=[damaged])
    assert (state.error, state.contents.whole) == ("", state.contents.copies)


@on_real_servers
@pytest.mark.parametrize("lose", [Path.unlink, lambda pack: os.truncate(pack, 200_000)], ids=["deleted", "cut"])
def test_pack_that_the_server_has_lost_is_sent_again(host, lose):
    host.claim()
    archive = host.make_archive(1)
    host.send(archive)
    pack = host.list_packs()[0]
    assert host.repository.has_all_data()
    lose(pack)
    time.sleep(restic_servers.S3_CACHE_S)
    assert not host.repository.has_all_data()
    host.make_check_due(part=int(pack.name[:2], 16) % 50 + 1)

    state = host.send(archive)

    assert (state.error, state.check_error, state.contents.whole) == ("", "", state.contents.copies)
    assert_comes_back(host, archive)


def test_damaged_snapshot_hides_no_other_but_a_refused_one_fails_the_listing(host):
    host.claim()
    archive = host.make_archive(1)
    settings, _archive, _claim = host.send(SETTINGS, archive).contents.copies
    host.repository.remove_from_host()  # with its cache
    host.repository.provide()

    host.proxy.refuse = lambda _method, path: 403 if settings.id in path else None
    with pytest.raises(Failed, match="a snapshot cannot be read"):
        host.repository.read_contents()

    host.proxy.refuse = lambda _method, _path: None
    (host.stored / "snapshots" / settings.id).write_bytes(bytes(400))
    assert host.list_names() == [archive.name]
    assert_comes_back(host, archive)
    assert host.send(archive).is_unrepaired


@on_rest_and_emulator
def test_damage_on_an_append_only_server_stays_unrepaired(host):
    host.claim()
    archive = host.make_archive(1)
    host.send(archive)
    host.set_append_only()
    host.damage()

    state = host.send(archive)

    assert (state.is_unrepaired, state.error) == (True, "")
    assert state.check_error


def test_refused_download_is_no_damage_and_is_not_tried_again_that_week(host):
    host.claim()
    archive = host.make_archive(1)
    host.send(archive)
    packs = host.list_packs()
    host.make_check_due(part=int(packs[0].name[:2], 16) % 50 + 1)
    host.proxy.refuse = lambda method, path: 403 if method == "GET" and packs[0].name in path else None

    state = host.send(archive)

    assert "refused a download" in state.check_error
    assert (state.damaged_at, host.list_packs()) == (0, packs)
    assert restic.DAMAGED not in host.download(archive.name)[0].stderr
    assert host.send(archive).checked_at == state.checked_at


@on_rest_and_emulator
def test_full_repository_still_expires_and_then_recovers(host):
    host.claim()
    old, _claim = host.send(host.make_archive(1)).contents.copies
    archive = host.make_archive(200)
    host.set_full(is_full=True)
    host.make_check_due()

    state = host.send(archive, expired=[old])

    assert "storage cap exceeded" in state.error
    assert host.list_names() == []
    if isinstance(host, RealHost):
        assert host.list_packs() == []
    assert host.send(archive).failing_since == state.failing_since
    host.set_full(is_full=False)
    assert (host.send(archive).error, host.list_names()) == ("", [archive.name])


def test_nothing_is_pruned_beside_an_unfinished_upload(host):
    host.claim()
    old, _claim = host.send(host.make_archive(1)).contents.copies
    packs = host.list_packs()
    host.make_check_due()

    host.send(host.make_archive(2, is_cut=True), expired=[old])

    assert host.list_names() == []
    assert set(packs) <= set(host.list_packs())


def test_append_only_server_keeps_everything_and_causes_no_error(host):
    host.claim()
    old, _claim = host.send(host.make_archive(1)).contents.copies
    host.set_append_only()
    host.send(host.make_archive(2, is_cut=True))
    host.make_check_due()

    state = host.send(host.make_archive(3), expired=[old])

    assert (state.error, state.check_error, host.list_names()) == ("", "", ["night-1.vma", "night-3.vma"])


@on_rest_and_emulator
def test_installation_without_the_newest_claim_sends_and_forgets_nothing(host):
    host.claim()
    old, _claim = host.send(SETTINGS).contents.copies
    archive = host.make_archive(1)
    host.reinstall()

    state = host.send(archive, expired=[old])

    assert state.is_taken_over
    assert state.contents.is_claimed_elsewhere
    assert host.list_names() == [SETTINGS.name]

    host.claim(is_new=False)
    assert not host.repository.read_state().is_taken_over
    assert (host.send(archive).error, host.list_names()) == ("", [SETTINGS.name, archive.name])


@on_rest_and_emulator
def test_copies_of_a_deleted_repository_no_longer_count(host):
    host.claim()
    assert host.send(SETTINGS).contents.copies
    host.delete_repository()

    state = host.send(SETTINGS)

    assert (bool(state.error), list(state.contents.copies), state.stored_bytes) == (True, [], 0)


def test_owners_snapshots_are_neither_listed_nor_forgotten(host, tmp_path):
    host.claim()
    (tmp_path / "letter").write_text("mine")
    run_restic(host, "backup", "--tag", "homelab", tmp_path / "letter")
    own_ids = set(run_restic(host, "list", "snapshots").split())
    (claim,) = host.repository.read_contents().copies

    host.send(SETTINGS, expired=[claim._replace(id=one) for one in own_ids - {claim.id}])

    assert host.list_names() == [SETTINGS.name]
    assert own_ids < set(run_restic(host, "list", "snapshots").split())


def test_reading_leaves_nothing_on_a_host_and_removal_leaves_the_repository(host, tmp_path):
    host.claim()
    host.send(SETTINGS)
    assert all(path.stat().st_mode & 0o077 == 0 for path in tmp_path.glob("[pl]*/*/*"))

    host.repository.remove_from_host()

    assert host.list_names() == [SETTINGS.name]
    assert [*(tmp_path / "priv").iterdir(), *(tmp_path / "lib").iterdir()] == []
    assert host.repository.read_state().listed_at == 0


def test_program_alone_answers_a_request_from_its_input(host):
    settings = f'"address": "{host.repository.settings.address}", "passphrase": "x", "login": "{USER}:{SECRET}"'
    request = f'{{"settings": {{{settings}, "mbit": 8}}, "may_install": false}}'
    command = [sys.executable, "-I", "-c", join_modules("offsite_main"), "list", "homelab-offsite-none"]

    assert '"kind": "missing"' in subprocess.check_output(command, input=request, text=True)

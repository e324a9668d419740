"""`restore-volume` brings one app's files back, and never loses the present ones."""

import json
import shlex

import pytest

from support.scenarios import world
from support.scenarios.interruptions import killed_at_command
from support.scenarios.nights import DAY_S, pass_nights
from support.scenarios.saved_home import STORAGE, volume_of

NAME = "k3s-vm-pve3"
CLAIM = "default/photos-data"
VOLUME = volume_of("photos")
FINGERPRINT = ":".join(["ab"] * 32)


def add_app(lab, node=NAME):
    lab.fault("pod-on", node=node, kind="local-path", pod="photos")
    lab.shell(node, f"mkdir -p {VOLUME}")
    write(lab, "precious", node)


def write(lab, text, node=NAME):
    lab.shell(node, f"echo {text} > {VOLUME}/one.jpg")


def back_up(lab, host="pve3", storage="local"):
    (vmid,) = (vmid for vmid, vm in lab.snapshot()["vms"].items() if vm["node"] == host and vm["status"] == "running")
    lab.shell(host, f"vzdump {vmid} --storage {storage} --compress zstd; sleep 60")
    return max(word for word in lab.shell(host, f"pvesm list {storage}").split() if ":backup/" in word)


def read_files(lab, node=NAME):
    """Return the text of each one.jpg, by its directory's name without the time."""
    paths = lab.shell(node, f"find {STORAGE} -name one.jpg").split()
    return {path.split("/")[-2].partition("-20")[0]: lab.shell(node, f"cat {path}").strip() for path in paths}


def list_scratch(lab):
    hosts = ("pve1", "pve2", "pve3")
    listed = [lab.shell(host, "find /var/lib/vz -type f; pvesh get /pools --output-format json") for host in hosts]
    return [word for word in " ".join([*listed, json.dumps(lab.snapshot()["volumes"])]).split() if "scratch" in word]


def pod_uid(lab):
    return json.loads(lab.shell("k3s-vm-pve1", "k3s kubectl get pod photos -o json"))["metadata"]["uid"]


RESTORED = {"pvc-photos-data": "precious", "pvc-photos-data.before": "damaged"}


def test_files_come_back_from_a_nightly_backup_on_another_host(lab, quick_start):
    home = quick_start("healthy")
    add_app(lab)
    pass_nights(home)
    lab.shell(NAME, f"rm {VOLUME}/one.jpg")
    (row,) = (line for line in home.must("restore-volume", CLAIM, "--list").out.splitlines() if "one.jpg" in line)
    assert row.split()[:3] == ["missing", "9", "B"]
    write(lab, "damaged")
    uid = pod_uid(lab)

    declined = home.laptop("restore-volume", CLAIM, typed="n\n")
    assert (declined.exit_code, read_files(lab), list_scratch(lab)) == (1, {"pvc-photos-data": "damaged"}, [])
    assert "default/photos will restart" in home.must("restore-volume", CLAIM, "--dry-run").text
    run = home.must("restore-volume", CLAIM, typed="y\n")

    assert (read_files(lab), list_scratch(lab), pod_uid(lab) != uid) == (RESTORED, [], True)
    assert not any("homelab-unpack" in request.what for request in lab.requests)
    listed = json.loads(home.must("restore-volume", "--json").out)
    (claim,), (backup,), (aside,) = listed["claims"], listed["backups"], listed["set_aside"]
    assert (claim["claim"], claim["backups"], backup["host"] != "pve3") == (CLAIM, [backup["backup"]], True)
    assert aside["path"] in home.must("restore-volume").out

    (removal,) = home.hints(run.text)
    lab.shell(removal[1], removal[2])
    assert read_files(lab) == {"pvc-photos-data": "precious"}


def test_one_file_comes_back_from_the_newest_backup_that_has_it_while_the_app_runs(lab, homelab, shared_clock):
    lab.reset("healthy")
    add_app(lab)
    lab.shell(NAME, f"mkdir '{VOLUME}/My $album'; echo first > '{VOLUME}/My $album/Two.JPG'")
    back_up(lab)
    shared_clock.advance(2 * DAY_S)
    lab.shell(NAME, f"rm -r '{VOLUME}/My $album'")
    write(lab, "edited")
    back_up(lab)
    uid = pod_uid(lab)

    missing = homelab("restore-volume", f"{CLAIM}/My $album/Two.JPG")
    present = homelab("restore-volume", f"{CLAIM}/one.jpg", "--from", "1d")
    copied = homelab("restore-volume", f"{CLAIM}/one.jpg", "--to", str(homelab.home / "old"))

    assert (missing.exit_code, present.exit_code, copied.exit_code) == (0, 0, 0), missing.text + present.text
    texts = lab.shell(NAME, f"cat '{VOLUME}/My $album/Two.JPG' {VOLUME}/one.restored-*.jpg {VOLUME}/one.jpg")
    assert texts.split() == ["first", "precious", "edited"]
    assert f"Restored it as {CLAIM}/one.restored-" in present.text
    assert [(file.name, file.read_text()) for file in (homelab.home / "old").iterdir()] == [("one.jpg", "edited\n")]
    assert (read_files(lab), list_scratch(lab), pod_uid(lab)) == ({"pvc-photos-data": "edited"}, [], uid)


def test_backup_on_a_host_without_room_is_unpacked_on_another(lab, homelab):
    lab.reset("healthy")
    add_app(lab)
    back_up(lab)
    write(lab, "damaged")
    lab.fault("storage-full", node="pve3", storage="local")

    run = homelab("restore-volume", CLAIM, "--yes")

    assert (run.exit_code, read_files(lab), list_scratch(lab)) == (0, RESTORED, []), run.text
    (unit,) = (request for request in lab.requests if request.what.startswith("systemd-run --unit=homelab-unpack"))
    assert unit.node != "pve3"


def test_newest_backup_with_files_is_taken_from_a_backup_server(lab, homelab):
    lab.reset("healthy")
    server = f"--server pbs.example --datastore home --username me@pbs --password secret --fingerprint {FINGERPRINT}"
    lab.shell("pve3", f"pvesm add pbs pbs {server} --namespace k3s")
    add_app(lab)
    back_up(lab, storage="pbs")
    lab.shell(NAME, f"rm {VOLUME}/one.jpg")
    empty = back_up(lab, storage="pbs")
    write(lab, "damaged")

    chosen = homelab("restore-volume", CLAIM, "--from", empty, "--yes")
    assert (chosen.exit_code, read_files(lab)) == (1, {"pvc-photos-data": "damaged"})
    assert f"cannot find the files of {CLAIM}" in chosen.text
    run = homelab("restore-volume", CLAIM, "--yes")

    assert (run.exit_code, read_files(lab), list_scratch(lab)) == (0, RESTORED, []), run.text
    assert f"{empty} has no files of {CLAIM}" in run.text


def test_volume_of_an_adopted_vm_comes_back_from_a_partition_of_its_only_disk(lab, homelab):
    lab.reset("earlier-script")
    add_app(lab)
    back_up(lab)
    write(lab, "damaged")

    run = homelab("restore-volume", CLAIM, "--yes")

    assert (run.exit_code, read_files(lab), list_scratch(lab)) == (0, RESTORED, []), run.text


def test_status_prints_the_command_for_a_pod_that_waits_for_its_deleted_directory(lab, homelab):
    lab.reset("healthy")
    add_app(lab)
    as_local = json.dumps({"spec": {"hostPath": None, "local": {"path": VOLUME}}})
    lab.shell("k3s-vm-pve1", f"k3s kubectl patch persistentvolume pvc-photos-data --type merge -p '{as_local}'")
    back_up(lab)
    lab.shell(NAME, f"rm -r {VOLUME}")
    lab.shell("k3s-vm-pve1", "k3s kubectl delete pod photos")
    lab.shell("pve1", "sleep 20; " * 6 + "sleep 600")

    status = homelab("status")
    assert f"the directory of its volume {CLAIM} is gone from {NAME}" in status.text
    (line,) = (line for line in status.text.splitlines() if "restore-volume" in line)
    run = homelab(*shlex.split(line[line.index("restore-volume") :]), "--yes")

    assert (run.exit_code, read_files(lab)) == (0, {"pvc-photos-data": "precious"}), run.text
    assert "is gone" not in homelab("status").text


def test_volume_of_a_deleted_claim_is_only_listed(lab, homelab):
    lab.reset("healthy")
    folder = f"{STORAGE}/pvc-1_default_photos-data"
    lab.shell(NAME, f"mkdir -p {folder}; echo precious > {folder}/one.jpg")
    backup = back_up(lab)
    lab.shell(NAME, f"rm -r {folder}")

    listed = homelab("restore-volume", CLAIM, "--from", backup, "--list")
    refused = homelab("restore-volume", CLAIM, "--from", backup, "--yes")

    assert (listed.exit_code, "one.jpg" in listed.out) == (0, True), listed.text
    assert (refused.exit_code, "no such claim now" in refused.text) == (1, True), refused.text


def test_pod_without_a_controller_and_a_host_path_are_refused_and_the_printed_command_copies_them(lab, homelab):
    lab.reset("healthy")
    add_app(lab)
    spec = {"nodeName": NAME, "containers": [{"name": "shell", "image": "busybox"}]}
    spec["volumes"] = [{"name": "data", "persistentVolumeClaim": {"claimName": "photos-data"}}]
    pod = {"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "bare", "namespace": "default"}, "spec": spec}
    lab.shell("k3s-vm-pve1", f"echo '{json.dumps(pod)}' > /tmp/pod.json; k3s kubectl create -f /tmp/pod.json")
    lab.shell(NAME, "mkdir -p '/srv/my $notes'; echo precious > '/srv/my $notes/one.jpg'")
    back_up(lab)
    write(lab, "damaged")

    for number, (name, why) in enumerate(((CLAIM, "no controller"), (f"{NAME}:/srv/my $notes", "host paths"))):
        refused = homelab("restore-volume", name, "--yes")
        assert (refused.exit_code, why in refused.text) == (1, True), refused.text
        (line,) = (line for line in refused.text.splitlines() if line.endswith("--to old-files"))
        copy = homelab.home / str(number)
        copied = homelab(*shlex.split(line[line.index("restore-volume") :])[:-1], str(copy))
        assert (copied.exit_code, (copy / "one.jpg").read_text()) == (0, "precious\n"), copied.text

    assert (read_files(lab), list_scratch(lab)) == ({"pvc-photos-data": "damaged"}, [])


@pytest.mark.parametrize("words", ["homelab-restore.new " + VOLUME, "delete pod"], ids=["swap", "restart"])
def test_status_prints_the_command_that_finishes_a_killed_swap(lab, homelab, words):
    lab.reset("healthy")
    add_app(lab)
    back_up(lab)
    write(lab, "damaged")
    uid = pod_uid(lab)
    with killed_at_command(words):
        homelab("restore-volume", CLAIM, "--yes")
    lab.shell("pve1", "sleep 2")

    (line,) = (line for line in homelab("status").text.splitlines() if "restore-volume" in line)
    run = homelab(*shlex.split(line[line.index("restore-volume") :]), "--yes")

    assert (run.exit_code, list_scratch(lab), pod_uid(lab) != uid) == (0, [], True), run.text
    assert lab.shell(NAME, f"cat {VOLUME}/one.jpg") == "precious\n"
    assert "damaged" in lab.shell(NAME, f"cat {VOLUME}.before-*/one.jpg")
    assert "not finished" not in homelab("status").text


def test_another_computer_removes_the_scratch_image_of_a_killed_restore_after_a_day(lab, homelab, shared_clock):
    lab.reset("healthy")
    add_app(lab)
    back_up(lab)
    with killed_at_command("partx"):
        homelab("restore-volume", CLAIM, "--yes")

    homelab.elsewhere("--cron")
    assert "/var/lib/vz/pve3-homelab-scratch.raw" in list_scratch(lab)
    shared_clock.advance(DAY_S)
    homelab.elsewhere("--cron")

    assert (list_scratch(lab), world.ready_members(lab)) == ([], world.ALL_MEMBERS)

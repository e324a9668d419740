"""A rebuild preserves user data: mounts, files in /home, and the host paths of pods."""

from __future__ import annotations

import io
import json
import re
import shlex
import tarfile

import pytest

from pvelab.lab import Lab
from support.clock import SteppingClock
from support.scenarios.harness import Homelab
from support.scenarios.interruptions import killed_at_command
from support.scenarios.leaving_members import a_replica
from support.scenarios.one_agent import VMID, reset_to_one_agent
from support.scenarios.user_data import (
    APP,
    HOME,
    LONGHORN,
    SERVER,
    add_longhorn_disk,
    add_pod,
    as_made_by_1_1_0,
    hourly_job,
    read,
    succeeds,
    switch_off,
    write,
)
from support.scenarios.world import NAME, ONLY_PVE3, ready_members, system_disk, vm_on


@pytest.fixture(autouse=True)
def one_agent(lab: Lab) -> None:
    reset_to_one_agent(lab)


@pytest.mark.core
def test_home_directory_of_a_shut_down_vm_is_preserved_except_for_authorized_keys(lab: Lab, homelab: Homelab) -> None:
    keys = read(lab, f"{HOME}/.ssh/authorized_keys")
    lab.shell(NAME, f"mkdir -m 700 {HOME}/bin; echo 'ssh-ed25519 AAAA lodger' | tee -a {HOME}/.ssh/authorized_keys")
    lab.shell(
        NAME, f"echo hello > {HOME}/bin/greet; chmod 750 {HOME}/bin/greet; cp -p {HOME}/.ssh/auth* {HOME}/.ssh/id"
    )
    lab.shell(NAME, f"cp {HOME}/.ssh/id {HOME}/.ssh/authorized_keys2; chmod 777 {HOME}")
    switch_off(lab, "shutdown")
    planned = succeeds(homelab, "plan")
    assert "Kept: k3s and its volumes, fstab entries, /home (from its last hourly copy)" in planned

    told = succeeds(homelab)

    assert "kept /home" in told
    assert "as of" not in told
    assert f": files {HOME}/.ssh/authorized_keys, {HOME}/.ssh/authorized_keys2" in told
    modes = lab.shell(NAME, f"cd {HOME}; stat -c '%n %a %U' . bin bin/greet .ssh/*").splitlines()
    assert modes[:3] == [". 750 ubuntu", "bin 700 root", "bin/greet 750 root"]
    assert modes[3:] == [".ssh/authorized_keys 600 ubuntu", ".ssh/id 600 ubuntu"]
    assert (read(lab, f"{HOME}/bin/greet"), read(lab, f"{HOME}/.ssh/authorized_keys")) == ("hello", keys)


def test_paused_vm_gets_its_last_hourly_copy_and_the_suggested_command_fetches_the_rest(
    lab: Lab, homelab: Homelab
) -> None:
    write(lab, "notes", "early")
    lab.shell(NAME, "echo mine > /etc/motd")  # without a known change, the result only points to the manual
    hourly_job(lab)
    lab.shell(NAME, "sleep 5")
    write(lab, "notes", "late")
    switch_off(lab, "suspend")

    told = succeeds(homelab)

    assert re.search(r"kept /home as of (\d+m) ago .* /home in the last \1", told)
    assert read(lab, f"{HOME}/notes") == "early"
    new = system_disk(vm_on(lab, "pve3")[1])
    found = re.search(rf"before it succeeded:\s+(.*? --yes)\s+(.*?) > {NAME}.tar\s+(.*? --yes)", told)
    back, fetch, forward = (words[words.index(NAME) - 1 :] for words in map(shlex.split, found.groups()))
    succeeds(homelab, *back)
    assert fetch[:2] == ["ssh", NAME]
    with tarfile.open(fileobj=io.BytesIO(lab.shell(NAME, fetch[2]).encode())) as fetched:
        assert fetched.extractfile(f"{HOME}/notes").read() == b"late\n"
    succeeds(homelab, *forward)
    assert (system_disk(vm_on(lab, "pve3")[1]), read(lab, f"{HOME}/notes")) == (new, "late")


def test_undo_neither_rolls_files_back_nor_overwrites_any(lab: Lab, homelab: Homelab) -> None:
    write(lab, "notes", "first")
    write(lab, ".profile", "good")
    write(lab, "todo.bak", "good")
    write(lab, "todo", "bad")
    succeeds(homelab, "--replace", NAME)
    lab.shell(NAME, f"mv {HOME}/todo.bak {HOME}/todo")  # a newer version that only looks older
    write(lab, "notes", "second")
    write(lab, ".profile", "exit")
    add_longhorn_disk(lab)

    told = succeeds(homelab, "undo", NAME, "--yes")

    assert (read(lab, f"{HOME}/notes"), read(lab, f"{HOME}/notes.homelab-*")) == ("second", "first")
    assert (read(lab, f"{HOME}/.profile"), read(lab, f"{HOME}/.profile.homelab-*")) == ("good", "exit")
    assert (read(lab, f"{HOME}/todo"), read(lab, f"{HOME}/todo.homelab-*")) == ("bad", "good")
    assert f"are in {HOME}/.profile.homelab-" in told
    assert (read(lab, f"{LONGHORN}/replica"), NAME in ready_members(lab)) == ("precious", True)


def test_mounts_of_a_vm_from_an_earlier_version_are_preserved_or_reported(lab: Lab, homelab: Homelab) -> None:
    as_made_by_1_1_0(lab)
    add_longhorn_disk(lab)
    others = {
        "/swap.img none swap sw 0 0": "/swap.img: swap is not set up",
        "UUID=0123 /srv/old ext4 nofail 0 2": "/srv/old: /dev/disk/by-uuid/0123 is missing",
        "//nas/films /mnt/my\\040films cifs nofail 0 0": "/mnt/my films: /sbin/mount.cifs is missing",
        "nas:/a /mnt/a nfs nofail,credentials=/root/nas 0 0": "/mnt/a: /root/nas is missing",
        "tmpfs /home tmpfs nofail 0 0": "/home: it would hide files of this system",
    }
    for line in (*others, "nas:/media /mnt/media nfs ro 0 0"):
        lab.shell(NAME, f"echo '{line}' >> /etc/fstab")

    told = succeeds(homelab, "renew", "pve3")

    assert re.search(r"rebuild \(not kept: mounts? /swap.img(?!, /mnt/a)", told)
    fstab = read(lab, "/etc/fstab")
    for line, named in others.items():
        assert f"\n# {line} # homelab: " in fstab
        assert f"cannot mount {named}" in told
    assert "\nnas:/media /mnt/media nfs ro,nofail,x-systemd.before=k3s.service," in fstab
    assert "cannot mount /mnt/media: mounting it failed" in told  # the lab has no NAS
    assert f"kept {LONGHORN}" in told
    assert re.findall(rf"(?m)^(\w*).* {LONGHORN} ", fstab) == ["UUID"]
    assert read(lab, f"{LONGHORN}/replica") == "precious"

    switch_off(lab, "shutdown")
    assert "started" in succeeds(homelab)
    assert (read(lab, f"{LONGHORN}/replica"), NAME in ready_members(lab)) == ("precious", True)


def test_stopped_vm_from_an_earlier_version_has_no_copy_of_its_user_data(lab: Lab, homelab: Homelab) -> None:
    as_made_by_1_1_0(lab)
    switch_off(lab, "shutdown")
    lab.shell("pve3", f"qm set {VMID} --hotplug network")  # so that its old disk cannot be read

    told = succeeds(homelab)

    assert "/etc/fstab and /home, which the old OS had not copied; any other change" in told
    assert "--one-file-system /etc/fstab /home'" in told
    assert lab.shell(NAME, "systemctl is-active homelab-belongings") == "active\n"


@pytest.mark.parametrize(("count", "left"), [(0, f"'{HOME}/my films'"), (6, "/home")], ids=["each", "in-all"])
def test_oversized_data_is_reported_before_and_after_the_rebuild(
    lab: Lab, homelab: Homelab, count: int, left: str
) -> None:
    lab.fault("pod-data", machine=NAME, gib=0.4)
    write(lab, "notes", "small")
    lab.shell(NAME, f"mkdir '{HOME}/my films'")
    for name in ("my films/1", "my films/2", *range(count)):
        lab.shell(NAME, f"cp /var/lib/rancher/k3s/storage/*/data '{HOME}/{name}'")
    named, fetch = left.strip("'"), shlex.quote(f"sudo tar -cPf - --one-file-system {left}")

    planned, told = succeeds(homelab, "plan", "renew", "pve3"), succeeds(homelab, "renew", "pve3")

    assert f"not kept: {named} (the limit is 500 MiB for each entry of a home directory and 2 GiB in total)" in planned
    assert re.search(rf"only on its old OS disk \S+ {named} \(the limit", told)
    assert (fetch in planned, told.count(fetch)) == (True, 2)
    assert lab.shell(NAME, f"ls {HOME}") == ("" if count else "notes\n")


def test_run_that_is_killed_at_each_step_of_preserving_user_data_is_finished(lab: Lab, homelab: Homelab) -> None:
    write(lab, "notes", "mine")
    lab.shell(NAME, "mkdir /etc/rancher/own; echo '/etc/rancher/own /mnt none bind' >> /etc/fstab")
    switch_off(lab, "shutdown")
    for words in ("--backup", "systemctl start /mnt", "cp /var/lib/homelab/system-id", "enable --now"):
        with killed_at_command(words):
            homelab(**ONLY_PVE3)

    assert "kept /mnt, /home" in succeeds(homelab)

    assert (read(lab, f"{HOME}/notes"), read(lab, "/etc/fstab").count(" /mnt ")) == ("mine", 1)
    assert lab.shell(NAME, f"ls {HOME}; systemctl is-active homelab-belongings") == "notes\nactive\n"


def test_pod_directory_moves_to_the_data_disk_and_is_never_reverted(
    lab: Lab, homelab: Homelab, shared_clock: SteppingClock
) -> None:
    lab.shell(NAME, f"mkdir -p {APP}/db; echo first > {APP}/db/state")
    add_pod(lab, f"{APP}/", f"{APP}/db", "/etc/localtime", "/var/log", "/run/dbus")

    assert f"kept {APP}" in succeeds(homelab, "renew", "pve3")
    assert read(lab, f"{APP}/db/state") == "first"
    assert lab.shell(NAME, "ls /var/lib/homelab/data/etc /var/lib/homelab/data/var").split()[1::2] == ["rancher", "lib"]

    lab.shell(NAME, f"echo second > {APP}/db/state")
    add_pod(lab, APP)
    shared_clock.advance(25 * 3600)
    switch_off(lab, "suspend")
    assert ") rebuilt (" in succeeds(homelab)
    assert read(lab, f"{APP}/db/state") == "second"

    lab.shell(NAME, f"echo third > {APP}/db/state")
    succeeds(homelab, "undo", NAME, "--yes")
    assert read(lab, f"{APP}/db/state") == "third"


def only_server_with_folder(lab: Lab, homelab: Homelab) -> None:
    lab.reset("self-founded", servers=1)
    pod = a_replica("app")
    pod["spec"] |= {"nodeName": SERVER, "volumes": [{"name": "data", "hostPath": {"path": APP}}]}
    pod["spec"]["nodeSelector"] = {"kubernetes.io/hostname": SERVER}
    lab.shell(SERVER, f"mkdir {APP}; echo first > {APP}/state")
    lab.shell(SERVER, f"echo {shlex.quote(json.dumps(pod))} > /tmp/pod; k3s kubectl create -f /tmp/pod")
    assert homelab().exit_code == 0


def test_host_path_of_the_only_server_is_reported_afterwards_if_its_old_disk_is_not_read(
    lab: Lab, homelab: Homelab
) -> None:
    only_server_with_folder(lab, homelab)
    old = system_disk(vm_on(lab, "pve1")[1])
    lab.shell("pve1", "qm stop 100; qm set 100 --hotplug network")

    run = homelab()

    assert (run.exit_code, f"{APP} remains on the old OS disk {old}" in run.out) == (0, True), run.text
    assert f"files that did not come along are on {old}" in vm_on(lab, "pve1")[1]["config"]["description"]
    assert f"pods will see {APP} as stored on the previous OS disk" in homelab("undo", SERVER, "--yes").err
    assert lab.shell(SERVER, f"cat {APP}/state") == "first\n"


def test_only_server_preserves_all_non_ubuntu_directories_except_stale_copies_of_moved_ones(
    lab: Lab, homelab: Homelab
) -> None:
    only_server_with_folder(lab, homelab)
    assert [homelab(*words, SERVER).exit_code for words in (["--replace"], ["undo", "--yes"])] == [0, 0]
    lab.shell(SERVER, f"echo second > {APP}/state; mkdir /opt/zigbee /srv/www; echo a > /opt/zigbee/a")
    lab.shell(SERVER, "echo a > /srv/www/a")
    lab.shell("pve1", "qm stop 100")

    run = homelab("--replace", SERVER)

    assert (run.exit_code, "were not kept" in run.out) == (0, False), run.text
    assert lab.shell(SERVER, f"cat {APP}/state /opt/zigbee/a /srv/www/a") == "second\na\na\n"


def test_only_server_with_an_unreadable_old_disk_is_still_rebuilt(lab: Lab, homelab: Homelab) -> None:
    only_server_with_folder(lab, homelab)
    old = system_disk(vm_on(lab, "pve1")[1])
    lab.shell("pve1", "qm stop 100")
    lab.fault("on", do="error", command="mount -o ro", status=32, text="mount: can't read superblock")

    run = homelab()

    assert (run.exit_code, "cannot read the old OS disk" in run.err) == (0, True), run.text
    assert (f"{APP} remains on the old OS disk {old}" in run.out, vm_on(lab, "pve1")[1]["config"]["unused0"]) == (
        True,
        old,
    )


def test_stopped_vm_gets_its_host_path_and_latest_home_directory_from_its_old_disk(lab: Lab, homelab: Homelab) -> None:
    lab.shell(NAME, f"mkdir {APP}; echo first > {APP}/state; sync")
    write(lab, "notes", "mine")
    add_pod(lab, APP)
    switch_off(lab, "stop")

    told = succeeds(homelab)

    assert (f"kept {APP}, /home" in told, "were not kept" in told) == (True, False), told
    assert (read(lab, f"{APP}/state"), read(lab, f"{HOME}/notes")) == ("first", "mine")
    lab.shell(NAME, f"echo second > {APP}/state")
    succeeds(homelab, "undo", NAME, "--yes")
    assert read(lab, f"{APP}/state") == "second"


def test_unreadable_host_path_on_the_old_disk_causes_a_rollback(lab: Lab, homelab: Homelab) -> None:
    lab.shell(NAME, f"mkdir {APP}; echo first > {APP}/state")
    add_pod(lab, APP)
    before = vm_on(lab, "pve3")[1]["config"]
    switch_off(lab, "stop")
    lab.fault("on", do="error", command="du -sxB1", status=1, text="du: cannot read directory: Input/output error")

    told = succeeds(homelab)

    assert (f"pods have files in {APP}" in told, f"--allow-data-loss {NAME}" in told) == (True, True), told
    now = vm_on(lab, "pve3")[1]["config"]
    assert (now["scsi0"], now.keys(), read(lab, f"{APP}/state")) == (before["scsi0"], before.keys(), "first")


def test_stopped_vm_with_a_host_path_is_only_started_if_its_hardware_is_untested(lab: Lab, homelab: Homelab) -> None:
    lab.shell("pve3", f"qm set {VMID} --machine q35")
    add_pod(lab, APP)
    old = system_disk(vm_on(lab, "pve3")[1])
    switch_off(lab, "stop")

    told = succeeds(homelab)

    assert (f"host path {APP} (pod default/app)" in told, system_disk(vm_on(lab, "pve3")[1])) == (True, old)
    assert f"To preserve {APP}, run this while the VM is running" in told


def test_vm_keeps_its_os_if_the_directory_cannot_move(lab: Lab, homelab: Homelab) -> None:
    lab.shell(NAME, f"mkdir /srv/app; ln -s /srv/app {APP}")
    lab.shell(NAME, "mkdir -p /opt/films/a; echo '/srv /opt/films/a none bind' >> /etc/fstab; mount /opt/films/a")
    reasons = {APP: f"{APP} depends on a symbolic link", "/opt/films": "/a is a separate mount point"}
    old = system_disk(vm_on(lab, "pve3")[1])

    add_pod(lab, APP)
    plan = homelab("plan", "rebuild", NAME, **ONLY_PVE3)
    assert (reasons[APP] in plan.text, "Kept:" in plan.text) == (True, False), plan.text

    for path, why in reasons.items():
        add_pod(lab, path)
        run = homelab("--replace", NAME, **ONLY_PVE3)

        assert (run.exit_code, system_disk(vm_on(lab, "pve3")[1]), why in run.err) == (3, old, True), run.text
        assert "SchedulingDisabled" not in lab.shell("k3s-server", "k3s kubectl get nodes")

    add_pod(lab, *reasons)
    assert "will lose data, as --allow-data-loss permits" in succeeds(
        homelab, "--replace", NAME, "--allow-data-loss", NAME
    )


def test_directory_on_a_disk_of_the_owner_stays_there(lab: Lab, homelab: Homelab) -> None:
    add_longhorn_disk(lab)
    lab.shell(NAME, f"echo '{LONGHORN} /mnt none bind' >> /etc/fstab; mount /mnt; mkdir /mnt/films; touch /mnt/films/a")
    add_pod(lab, "/mnt/films")

    succeeds(homelab, "--replace", NAME)

    assert (lab.shell(NAME, "ls /mnt/films"), "data/mnt" in read(lab, "/etc/fstab")) == ("a\n", False)


@pytest.mark.parametrize("place", ["/var/lib/rancher/k3s/storage", "/mnt"], ids=["volumes", "folder-of-a-pod"])
def test_old_os_comes_back_if_the_new_one_cannot_mount_what_pods_use(lab: Lab, homelab: Homelab, place: str) -> None:
    line = f"/srv/own {place} none bind,nofail"
    lab.shell(NAME, f"mkdir -p /srv/own/films {place}; echo '{line}' >> /etc/fstab; mount {place}")
    lab.shell(NAME, f"echo mine > {place}/films/a; sed -i '/srv.own/d' /etc/fstab")
    lab.shell(NAME, f"echo '//nas/films {place} cifs nofail' >> /etc/fstab")  # the lab has no NAS
    add_pod(lab, f"{place}/films")
    old = system_disk(vm_on(lab, "pve3")[1])

    run = homelab("--replace", NAME, **ONLY_PVE3)

    assert (run.exit_code, system_disk(vm_on(lab, "pve3")[1])) == (3, old), run.text
    assert f"pods would start without their files: {place} is not mounted" in " ".join(run.text.split())
    assert (read(lab, "/srv/own/films/a"), NAME in ready_members(lab)) == ("mine", True), run.text
    assert f"cannot mount {place}" in succeeds(homelab, "--replace", NAME, "--allow-data-loss", NAME)


def test_move_that_is_killed_before_it_is_noted_is_finished_by_the_same_command(lab: Lab, homelab: Homelab) -> None:
    lab.shell(NAME, f"mkdir {APP}; echo first > {APP}/state")
    add_pod(lab, APP)
    with killed_at_command("flock /run/homelab-belongings"):
        homelab("--replace", NAME, **ONLY_PVE3)
    lab.wait_until(lambda: f" {APP} " in read(lab, "/proc/mounts") and NAME in ready_members(lab))
    lab.shell(NAME, f"echo second > {APP}/state")
    add_pod(lab, APP)

    succeeds(homelab, "--replace", NAME)

    assert (read(lab, f"{APP}/state"), read(lab, "/etc/fstab").count(f" {APP} ")) == ("second", 1)


def test_os_from_before_the_move_does_not_show_a_pod_its_older_directory(lab: Lab, homelab: Homelab) -> None:
    lab.shell(NAME, f"mkdir {APP}; echo first > {APP}/state")
    succeeds(homelab, "--replace", NAME)
    lab.shell(NAME, f"mkdir {APP}; echo second > {APP}/state")
    add_pod(lab, APP)

    succeeds(homelab, "undo", NAME, "--yes")

    assert (read(lab, f"{APP}/state"), NAME in ready_members(lab)) == ("second", True)


def test_stuck_vm_with_one_disk_preserves_all_user_data(lab: Lab, homelab: Homelab) -> None:
    reset_to_one_agent(lab, disks=1)
    write(lab, "notes", "mine")
    lab.shell(NAME, f"mkdir {APP}; echo first > {APP}/state; echo '{HOME} /mnt none bind' >> /etc/fstab")
    add_pod(lab, APP)
    switch_off(lab, "stop")

    told = succeeds(homelab)

    assert (f"kept /mnt, {APP}, /home" in told, "were not kept" in told) == (True, False), told
    assert (read(lab, f"{APP}/state"), read(lab, "/mnt/notes")) == ("first", "mine")

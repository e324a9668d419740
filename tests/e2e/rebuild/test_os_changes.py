"""Every change on a VM's OS disk is preserved or listed, and an old disk is kept while anything exists only there."""

from __future__ import annotations

import json
import random
import re
import shlex
from pathlib import Path

import pytest

from pvelab.lab import Lab
from support.clock import SteppingClock
from support.scenarios.harness import Homelab
from support.scenarios.interruptions import killed_at_command
from support.scenarios.on_real_linux import boot_of_member
from support.scenarios.one_agent import reset_to_one_agent
from support.scenarios.os_changes import not_kept
from support.scenarios.user_data import add_pod, as_made_by_1_1_0, hourly_job, read, succeeds, switch_off
from support.scenarios.world import NAME, ONLY_PVE3, change, system_disk, vm_on

MONTH_S = 31 * 86_400
NAMES = ("a b", "é", ".hidden", "[x]", "it's", "a\\b", "-rf", "x y z", "#1", "100%")
PLACES = ("", "/etc", "/etc/cron.d", "/usr/share", "/usr/local/bin", "/var/lib", "/root", "/home/ubuntu", "/opt/app")


@pytest.fixture(autouse=True)
def one_agent(lab: Lab) -> None:
    reset_to_one_agent(lab)


def expire(lab: Lab, homelab: Homelab, clock: SteppingClock) -> list[str]:
    """Let the time for old disks pass, and return those that the VM still has."""
    clock.advance(MONTH_S)
    run = homelab(KEEP_OLD_DISK_DAYS="30", **ONLY_PVE3)
    assert run.exit_code == 0, run.text
    return [volume for key, volume in vm_on(lab, "pve3")[1]["config"].items() if key.startswith("unused")]


@pytest.mark.parametrize(("seed", "how"), [(1, "renew"), (2, "shutdown"), (3, "stop"), (4, "suspend")])
def test_planted_files_are_on_the_new_os_or_listed_and_keep_the_old_disk(
    lab: Lab, homelab: Homelab, shared_clock: SteppingClock, seed: int, how: str
) -> None:
    choose = random.Random(seed)
    planted = []
    for number in range(choose.choice([6, 40])):
        directory = "/".join([choose.choice(PLACES), *choose.sample(NAMES, choose.randrange(3))])
        planted.append(f"{directory}/{choose.choice(NAMES)}{number}")
        lab.shell(NAME, f"mkdir -p {shlex.quote(directory or '/')}; echo {number} > {shlex.quote(planted[-1])}")
    if how == "stop":  # the old disk is read
        add_pod(lab, "/opt/app")
    if how == "suspend":  # only the hourly scan can tell
        hourly_job(lab)
    old = system_disk(vm_on(lab, "pve3")[1])
    if how != "renew":
        switch_off(lab, how)

    output = succeeds(homelab, *(["renew", "pve3"] if how == "renew" else []))

    listed = re.search(r"files? (.*?)(?:; any |$)", not_kept(output))[1].split(", ")
    missing = [path for number, path in enumerate(planted) if read(lab, shlex.quote(path)) != str(number)]
    assert missing
    assert [path for path in missing if not any(f"{path}/".startswith(f"{top.rstrip('/')}/") for top in listed)] == []
    assert expire(lab, homelab, shared_clock) == [old]


@pytest.mark.core
def test_plan_and_result_list_what_a_paused_vm_loses_and_its_small_files_can_be_fetched(
    lab: Lab, homelab: Homelab
) -> None:
    lab.shell(NAME, "apt-get install -y jq; echo 'blacklist {}' >> /etc/multipath.conf")
    hourly_job(lab)
    succeeds(homelab)
    switch_off(lab, "suspend")

    planned = succeeds(homelab, "plan")
    output = succeeds(homelab)

    assert re.search(r"hourly copy\) .*Not kept \(as of \d+m ago\): package jq; file /etc/multipath", planned)
    assert not_kept(output).startswith("package jq; file /etc/multipath.conf; any change to its OS or /home in the")
    archive = re.search(r"sudo cat (\S+\.tar\.gz)", output)[1]
    program = f"import tarfile; print(tarfile.open(fileobj=open({archive!r}, 'rb')).getnames())"
    assert lab.shell(NAME, f"python3 -c {shlex.quote(program)}") == "['etc/multipath.conf']\n"


def test_untouched_vm_lists_nothing_and_its_old_disk_expires_unless_that_os_has_run_again(
    lab: Lab, homelab: Homelab, shared_clock: SteppingClock
) -> None:
    assert "Not kept" not in succeeds(homelab, "plan", "--replace", NAME)
    assert not_kept(succeeds(homelab, "--replace", NAME)) == ""
    assert not_kept(succeeds(homelab, "undo", NAME, "--yes")) == ""
    first = system_disk(vm_on(lab, "pve3")[1])
    lab.shell(NAME, "echo mine > /etc/motd")

    assert not_kept(succeeds(homelab, "undo", NAME, "--yes")) == "file /etc/motd"
    assert not_kept(succeeds(homelab, "--replace", NAME)) == ""

    assert expire(lab, homelab, shared_clock) == [first]


def test_scan_that_fails_is_reported_as_unknown_and_the_old_disk_never_expires(
    lab: Lab, homelab: Homelab, shared_clock: SteppingClock
) -> None:
    lab.shell(NAME, "rm -r /var/lib/dpkg/info /var/lib/homelab/data/belongings/scan.json")
    old = system_disk(vm_on(lab, "pve3")[1])
    assert "Not kept: your changes to the OS, which cannot be listed yet" in succeeds(
        homelab, "plan", "--replace", NAME
    )

    assert "could not be scanned" in not_kept(succeeds(homelab, "--replace", NAME))

    assert expire(lab, homelab, shared_clock) == [old]
    assert "it never expires" in succeeds(homelab, "status", "--details")


AS_SCANNED_BY_1_8_1 = """
import json
for path, key in (("provisioned", "inventory"), ("data/belongings/scan.json", "version")):
    document = json.load(open(f"/var/lib/homelab/{path}"))
    del document[key]
    with open(f"/var/lib/homelab/{path}", "w") as file:
        json.dump(document, file)
"""


@pytest.mark.parametrize(
    ("settings", "listed"),
    [({}, "file /var/photos"), ({"hotplug": "0"}, "any directory that you moved out of /home")],
    ids=["old-disk-is-scanned-again", "old-disk-cannot-be-read"],
)
def test_directory_that_the_last_scan_of_1_8_1_missed_keeps_the_old_disk(
    lab: Lab, homelab: Homelab, shared_clock: SteppingClock, settings: dict[str, str], listed: str
) -> None:
    lab.shell(NAME, "mkdir /home/ubuntu/photos; echo only-copy > /home/ubuntu/photos/wedding.jpg")
    lab.shell(NAME, f"systemctl stop homelab-belongings; python3 -c {shlex.quote(AS_SCANNED_BY_1_8_1)}")
    lab.shell(NAME, "sleep 1; mv /home/ubuntu/photos /var/photos; sync")
    switch_off(lab, "stop")
    vmid, vm = vm_on(lab, "pve3")
    change(lab, vmid, description=re.sub(r"hourly job \d+", "hourly job 2", vm["config"]["description"]), **settings)

    assert not_kept(succeeds(homelab)).startswith(listed)

    assert "inventory" in json.loads(read(lab, "/var/lib/homelab/provisioned"))
    assert expire(lab, homelab, shared_clock) == [system_disk(vm)]


@pytest.mark.parametrize(("stop_s", "listed"), [(20, "file /srv/dump"), (130, "any change to its OS or /home")])
def test_write_of_a_service_during_the_shutdown_is_listed_or_the_scan_is_not_final(
    lab: Lab, homelab: Homelab, stop_s: int, listed: str
) -> None:
    dump = f'ExecStop=/bin/sh -c "sleep {stop_s}; echo rows > /srv/dump"'
    for line in ("[Service]", "Type=oneshot", "RemainAfterExit=yes", "ExecStart=/bin/true", dump):
        lab.shell(NAME, f"echo '{line}' >> /etc/systemd/system/database.service")
    lab.shell(NAME, "rm /var/lib/homelab/provisioned; python3 /var/lib/homelab/scan_os_disk.py mark")
    lab.shell(NAME, "systemctl start database")
    lab.shell("pve3", f"qm shutdown {vm_on(lab, 'pve3')[0]} --timeout 300")

    assert not_kept(succeeds(homelab)).startswith(listed)


def test_run_installs_the_hourly_job_once_in_a_vm_of_an_earlier_version(lab: Lab, homelab: Homelab) -> None:
    as_made_by_1_1_0(lab)
    lab.shell(NAME, "echo mine > /etc/motd")

    succeeds(homelab)
    requests = len(lab.requests)
    succeeds(homelab)

    assert "/etc/motd" in read(lab, "/var/lib/homelab/data/belongings/scan.json")
    assert [request for request in lab.requests[requests:] if "belongings.sh" in request.what] == []


def test_key_that_homelab_has_removed_is_no_change(lab: Lab, homelab: Homelab) -> None:
    own = Path(lab.env["SSH_PUBKEY_PATH"]).read_text().strip()
    old = "ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIKtECoe2hUmUPLMVFNbayOgCaZgxGNRR5ANaTWzj3Xg8 old-laptop"
    keys = "/home/ubuntu/.ssh/authorized_keys"
    lab.shell("pve3", f"echo '{own}' > /root/keys; echo '{old}' >> /root/keys")
    change(lab, vm_on(lab, "pve3")[0], sshkeys="/root/keys")
    lab.shell(NAME, f"echo '{old}' >> {keys}")
    lab.shell(NAME, "rm /var/lib/homelab/provisioned; python3 /var/lib/homelab/scan_os_disk.py mark")

    run = homelab.at_terminal("y\n", **ONLY_PVE3)
    hourly_job(lab)

    assert old not in read(lab, keys), run.text
    assert json.loads(read(lab, "/var/lib/homelab/data/belongings/scan.json"))["changes"] == []


def test_vm_of_1_18_keeps_its_dns_out_of_nat_at_once_and_after_a_reboot(lab: Lab, homelab: Homelab) -> None:
    def has_rule() -> bool:
        check = "iptables -w -t raw -C OUTPUT -d 127.0.0.53 -j NOTRACK && echo found; true"
        return "found" in lab.shell(NAME, check)

    def reboot() -> None:
        before = boot_of_member(lab)
        lab.shell("pve3", f"qm stop {vmid} && qm start {vmid}")
        lab.wait_until(lambda: boot_of_member(lab) not in ("", before))

    vmid, vm = vm_on(lab, "pve3")
    change(lab, vmid, description=re.sub(r"hourly job \d+", "hourly job 4", vm["config"]["description"]))
    lab.shell(NAME, "rm /var/lib/homelab/protect-dns.sh")
    reboot()
    assert not has_rule()
    process = lab.shell(NAME, "systemctl show -p MainPID k3s-agent")

    succeeds(homelab)

    assert (has_rule(), lab.shell(NAME, "systemctl show -p MainPID k3s-agent")) == (True, process)
    reboot()
    assert has_rule()


def test_backup_delete_vm_and_destroy_name_what_is_only_on_the_os_disk(lab: Lab, homelab: Homelab) -> None:
    lab.shell(NAME, "echo mine > /etc/motd; echo mine > /home/ubuntu/notes")
    listed = "file /etc/motd; files in /home"

    assert json.loads(homelab("backup", "--dry-run", "--json", **ONLY_PVE3).out)["os_changes"] == {NAME: listed}
    assert homelab("destroy", "--dry-run").out.count(f"your changes on its OS disk: {listed}\n") == 1
    assert f"your changes on its OS disk: {listed}\n" in homelab("delete-vm", NAME, "--yes").out


def test_old_disk_never_expires_if_a_mount_may_have_hidden_files_on_it(
    lab: Lab, homelab: Homelab, shared_clock: SteppingClock
) -> None:
    lab.shell(NAME, "echo 'written while the share was offline' > /mnt/notes; mkdir /etc/rancher/share")
    lab.shell(NAME, "echo '/etc/rancher/share /mnt none bind' >> /etc/fstab; mount /mnt")
    old = system_disk(vm_on(lab, "pve3")[1])

    succeeds(homelab, "--replace", NAME)

    assert expire(lab, homelab, shared_clock) == [old]


def test_undo_of_an_unfinished_rebuild_keeps_the_disk_of_an_os_that_was_usable(lab: Lab, homelab: Homelab) -> None:
    old = system_disk(vm_on(lab, "pve3")[1])
    with killed_at_command("systemctl start --no-block k3s-agent"):
        homelab("--replace", NAME, **ONLY_PVE3)
    new = system_disk(vm_on(lab, "pve3")[1])

    assert f"keeps {new} as an unused disk" in succeeds(homelab, "undo", NAME, "--yes")

    vm = vm_on(lab, "pve3")[1]
    assert (system_disk(vm), new in vm["config"].values()) == (old, True)


def test_new_vm_that_is_paused_within_its_first_hour_has_a_copy_whose_age_the_plan_gives(
    lab: Lab, homelab: Homelab
) -> None:
    lab.reset("fresh")
    succeeds(homelab)
    switch_off(lab, "suspend")

    planned = succeeds(homelab, "plan")
    output = succeeds(homelab)

    before = re.search(r"Not kept: any change to the OS in the last (\d+)m", planned)[1]
    after = re.fullmatch(r"any change to its OS or /home in the last (\d+)m", not_kept(output))[1]
    assert 0 < int(before) <= int(after) < 60
    assert ("help Get a file back after a rebuild`" in output, "--yes" in output) == (True, False), output

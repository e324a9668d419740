"""VMs whose owner has set something in Proxmox with which a new OS would fail."""

from __future__ import annotations

import re
from shlex import quote

import pytest

from pvelab.lab import Lab
from support.scenarios.harness import Homelab
from support.scenarios.world import ALL_MEMBERS, change, ready_members, uuids, vm_on, work_on

FILE = "local:snippets/own.yaml"
NEW_SYSTEM = ("--replace", "pve3")


def own_file(lab: Lab, kind: str, text: str | None) -> None:
    """Give the VM a custom cloud-init file. With None, the file is missing."""
    lab.shell("pve3", "pvesm set local --content iso,vztmpl,backup,snippets,import; mkdir -p /var/lib/vz/snippets")
    if text is not None:
        lab.shell("pve3", f"echo {quote(text)} > /var/lib/vz/snippets/own.yaml")
    change(lab, 102, cicustom=f"{kind}={FILE}")


def with_our_key(lab: Lab) -> str:
    key = lab.shell("k3s-vm-pve3", "cat /home/ubuntu/.ssh/authorized_keys").strip()
    return f"#cloud-config\nhostname: k3s-vm-pve3\nssh_authorized_keys:\n- {key}"


def assert_refused_and_apply_cure(lab: Lab, homelab: Homelab, said: str, **settings: str) -> None:
    """Check that plan and run name the problem and change nothing, then run the command in the cure."""
    written = work_on(lab)
    assert said in homelab("plan", *NEW_SYSTEM, **settings).text

    run = homelab(*NEW_SYSTEM, **settings)

    assert (run.exit_code, work_on(lab)) == (3, written), run.text
    assert said in run.err
    cure = re.search(r"on pve3:\n +(qm set .+)", run.err)
    assert cure
    lab.shell("pve3", cure[1])


def assert_rebuilt(lab: Lab, homelab: Homelab, **settings: str) -> None:
    old = uuids(lab)
    run = homelab(*NEW_SYSTEM, **settings)
    assert (run.exit_code, ready_members(lab)) == (0, ALL_MEMBERS), run.text
    assert uuids(lab)[102] != old[102]


@pytest.fixture(autouse=True)
def healthy(lab: Lab) -> None:
    lab.reset("healthy")


def test_balloon_and_vcpus_block_a_rebuild_and_user_data_without_the_login_is_left_out(lab, homelab) -> None:
    change(lab, 102, balloon="3072")
    assert_refused_and_apply_cure(lab, homelab, "its minimum memory is higher (balloon: 3072)", VM_MEMORY_3="2048")

    change(lab, 102, cores="2", vcpus="2")
    assert_refused_and_apply_cure(
        lab, homelab, "cannot give the VM 1 core: it is configured to start with more (vcpus: 2)"
    )

    own_file(lab, "user", "#cloud-config\nusers:\n- name: admin")
    said = f"{FILE} is left out, because it lacks the user ubuntu and the SSH key of this machine"
    assert said in homelab("plan", *NEW_SYSTEM, VM_MEMORY_3="2048").text

    assert_rebuilt(lab, homelab, VM_MEMORY_3="2048")
    assert "cicustom" not in vm_on(lab, "pve3")[1]["config"]


def test_sockets_and_missing_vendor_data_each_block_a_rebuild_until_they_are_fixed(lab: Lab, homelab: Homelab) -> None:
    change(lab, 102, sockets="2")
    assert_refused_and_apply_cure(lab, homelab, "it would have that many on each socket (sockets: 2)", VM_CORES_3="2")

    own_file(lab, "vendor", None)
    assert_refused_and_apply_cure(lab, homelab, f"(cicustom): {FILE} does not exist, so the VM would not start")

    assert_rebuilt(lab, homelab, VM_CORES_3="2")


def test_custom_network_file_without_the_configured_address_is_reported(lab: Lab, homelab: Homelab) -> None:
    own_file(lab, "network", "version: 2\nethernets:\n  eth0:\n    dhcp4: true")
    address = lab.readdressed("127.10.2.77")

    plan = homelab("plan", *NEW_SYSTEM, CLOUD_IP_CONFIG_3=f"ip={address}/16,gw={lab.readdressed('127.10.0.1')}")

    assert f"{FILE} does not contain the address {address} from CLOUD_IP_CONFIG_3" in plan.text


def test_custom_network_file_with_the_configured_address_does_not_block_a_rebuild(lab: Lab, homelab: Homelab) -> None:
    address = lab.readdressed("127.10.2.77")
    own_file(lab, "network", f"version: 2\nethernets:\n  eth0:\n    addresses: [{address}/16]")

    plan = homelab("plan", *NEW_SYSTEM, CLOUD_IP_CONFIG_3=f"ip={address}/16,gw={lab.readdressed('127.10.0.1')}")

    assert plan.exit_code == 0, plan.text
    assert "does not contain the address" not in plan.text


def test_vm_that_is_down_is_started_instead(lab: Lab, homelab: Homelab) -> None:
    lab.reset("stopped")
    change(lab, 102, balloon="3072")
    old = uuids(lab)

    run = homelab(VM_MEMORY_3="2048")

    assert (run.exit_code, uuids(lab), ready_members(lab)) == (0, old, ALL_MEMBERS), run.text
    assert "qm set 102 --balloon 2048" in run.err
    assert "swapping the OS disk" not in run.steps


def test_compatible_settings_survive_a_rebuild(lab: Lab, homelab: Homelab) -> None:
    own_file(lab, "user", with_our_key(lab))
    change(lab, 102, balloon="2048")
    old = uuids(lab)

    run = homelab(*NEW_SYSTEM, VM_MEMORY_3="2048")

    assert (run.exit_code, ready_members(lab)) == (0, ALL_MEMBERS), run.text
    config = vm_on(lab, "pve3")[1]["config"]
    assert (config["cicustom"], str(config["balloon"])) == (f"user={FILE}", "2048")
    assert uuids(lab)[102] != old[102]


def test_user_snippet_that_cannot_be_read_is_left_out_and_prevents_nothing(lab: Lab, homelab: Homelab) -> None:
    own_file(lab, "user", "#cloud-config")
    lab.fault("on", do="error", command="pvesm path")

    plan = homelab("plan", *NEW_SYSTEM)

    assert "Plan: 1 to rebuild, 2 unchanged. " in plan.out
    assert f"{FILE} is left out, because it cannot be read, and may install k3s" in plan.out
    assert f"cannot read the VM's custom cloud-init file (cicustom: user={FILE})" in plan.err


def test_file_that_may_fetch_the_key_prevents_nothing(lab: Lab, homelab: Homelab) -> None:
    own_file(lab, "user", "#cloud-config\nssh_import_id: [gh:somebody]")

    assert "Plan: 1 to rebuild, 2 unchanged. " in homelab("plan", *NEW_SYSTEM).out


@pytest.mark.parametrize(("command", "left_out"), [("date", 0), ("curl -sfL https://get.k3s.io | sh", 2)])
def test_user_snippet_without_the_login_stays_only_beside_a_vendor_snippet_that_stays(lab, homelab, command, left_out):
    own_file(lab, "vendor", f"{with_our_key(lab)}\nruncmd:\n- {command}")
    lab.shell("pve3", "echo '#cloud-config' > /var/lib/vz/snippets/user.yaml")
    lab.shell("pve3", "echo 'timezone: UTC' >> /var/lib/vz/snippets/user.yaml")
    change(lab, 102, cicustom=f"user=local:snippets/user.yaml,vendor={FILE}")

    plan = homelab("plan", *NEW_SYSTEM)

    assert "Plan: 1 to rebuild" in plan.out
    assert " ".join(plan.out.split()).count("is left out, because") == left_out


def test_vendor_snippet_does_not_run_beside_a_disk_although_both_are_only_in_vm_options(lab, homelab) -> None:
    own_file(lab, "vendor", "#cloud-config\nruncmd: [touch /var/lib/snippet-has-run]")
    lab.shell("pve3", "qm set 102 --delete cicustom")
    options = f"--cicustom vendor={FILE} --scsi1 {lab.system_disk(102).partition(':')[0]}:1"

    run = homelab(*NEW_SYSTEM, VM_OPTIONS_3=options)

    assert (run.exit_code, ready_members(lab)) == (0, ALL_MEMBERS), run.text
    assert "its snippet from VM_OPTIONS is left out, because it runs commands" in run.text
    assert "snippet-has-run" not in lab.shell("k3s-vm-pve3", "ls /var/lib")

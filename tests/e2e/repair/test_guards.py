"""Guards that start a VM instead of rebuilding it, each with its fix."""

from __future__ import annotations

import json
import re
from collections.abc import Callable
from typing import Any

import pytest

from pvelab.lab import Lab
from support.scenarios.harness import Homelab
from support.scenarios.unjoined_vm import forget_join
from support.scenarios.world import NO_JOIN, change, nodes_with_running_vm, system_disk, uuids, vm_on


def data_disk(lab: Lab, vmid: int) -> None:
    lab.shell("pve1", f"qm set {vmid} --scsi1 local-lvm:8")


def disk_of_the_host(lab: Lab, vmid: int) -> None:
    lab.shell("pve1", f"qm set {vmid} --scsi2 /dev/disk/by-id/usb-WD_Elements_25A3-0:0")


def data_disk_until_the_next_start(lab: Lab, vmid: int) -> None:
    """Detach the disk from the running VM, as a change that is pending until the next start."""
    data_disk(lab, vmid)
    lab.shell("pve1", f"qm start {vmid} && qm set {vmid} --hotplug 0 && qm set {vmid} --delete scsi1")
    lab.power_off(vmid)


def snapshot(lab: Lab, vmid: int) -> None:
    lab.shell("pve1", f"qm snapshot {vmid} before")


def passthrough(lab: Lab, vmid: int) -> None:
    lab.shell("pve1", f"qm set {vmid} --hostpci0 0000:01:00.0")


def protection(lab: Lab, vmid: int) -> None:
    lab.shell("pve1", f"qm set {vmid} --protection 1")


def firewall(lab: Lab, vmid: int) -> None:
    lab.shell("pve1", f"pvesh create /nodes/pve1/qemu/{vmid}/firewall/rules --action ACCEPT --type in")


def firewall_group(lab: Lab, vmid: int) -> None:
    lab.shell("pve1", f"pvesh create /nodes/pve1/qemu/{vmid}/firewall/rules --action web --type group")


def firewall_alias(lab: Lab, vmid: int) -> None:
    lab.shell("pve1", f"pvesh create /nodes/pve1/qemu/{vmid}/firewall/aliases --name desk --cidr 192.0.2.1")


def firewall_set(lab: Lab, vmid: int) -> None:
    lab.shell("pve1", f"pvesh create /nodes/pve1/qemu/{vmid}/firewall/ipset --name trusted")


def firewall_options(lab: Lab, vmid: int) -> None:
    lab.shell("pve1", f"pvesh set /nodes/pve1/qemu/{vmid}/firewall/options --enable 1 --policy_in DROP")


def permission(lab: Lab, vmid: int) -> None:
    lab.shell("pve1", f"pvesh set /access/acl --path /vms/{vmid} --users root@pam --roles PVEVMUser")


def pool(lab: Lab, vmid: int) -> None:
    lab.shell("pve1", f"pvesh create /pools --poolid prod; pvesh set /pools/prod --vms {vmid}")


@pytest.mark.parametrize(
    ("guard", "sentence"),
    [
        (data_disk, "it has the additional disk scsi1 (local-lvm:vm-"),
        (disk_of_the_host, "it has the additional disk scsi2 (/dev/disk/by-id/usb-"),
        (passthrough, "it uses host hardware (hostpci0: "),
    ],
)
def test_vm_with_hardware_a_new_os_may_not_support_is_started_and_not_rebuilt(
    lab: Lab, homelab: Homelab, via: str, guard: Callable[[Lab, int], None], sentence: str
) -> None:
    lab.reset("stopped-server")
    forget_join(lab, "pve1")
    guard(lab, 100)
    before = uuids(lab)

    run = homelab("--via", via, **NO_JOIN)

    assert run.exit_code == 0, run.text
    assert uuids(lab) == before
    assert nodes_with_running_vm(lab) == ["pve1", "pve2", "pve3"]
    assert f"started (VM is stopped, but {sentence}" in run.out
    assert "rebuild k3s-vm-pve1" in run.err


def test_vm_with_hardware_a_new_os_may_not_support_keeps_it_when_rebuilt_by_name(lab: Lab, homelab: Homelab) -> None:
    lab.reset("stopped-server")
    forget_join(lab, "pve1")
    for guard in (data_disk, disk_of_the_host, passthrough):
        guard(lab, 100)
    lab.shell("pve1", "qm start 100 && sleep 60")
    before = uuids(lab)
    added = {key: vm_on(lab, "pve1")[1]["config"][key] for key in ("scsi1", "scsi2", "hostpci0")}

    run = homelab("--replace", "k3s-vm-pve1", **NO_JOIN)

    assert run.exit_code == 0, run.text
    assert uuids(lab)[100] != before[100]
    assert added.items() <= vm_on(lab, "pve1")[1]["config"].items()


def belongings(lab: Lab, vmid: int, old_system: str) -> list[object]:
    """Return the VM's Proxmox settings and unused disks, except its current and old OS disks."""

    def listed(path: str) -> Any:
        return json.loads(lab.shell("pve1", f"pvesh get {path} --output-format json"))

    of_vm, config = f"/nodes/pve1/qemu/{vmid}", vm_on(lab, "pve1")[1]["config"]
    return [
        *(listed(f"{of_vm}/firewall/{kind}") for kind in ("rules", "aliases", "ipset", "options")),
        listed("/access/acl"),
        [one["name"] for one in listed(f"{of_vm}/snapshot")],
        [one.get("pool") for one in listed("/cluster/resources --type vm") if one["vmid"] == vmid],
        config.get("protection"),
        [text for key, text in config.items() if key.startswith("unused") and text != old_system],
    ]


@pytest.mark.parametrize(
    "additions",
    [
        [data_disk_until_the_next_start],
        [snapshot],
        [protection],
        [firewall, firewall_group, firewall_alias, firewall_set, firewall_options, permission, pool],
    ],
    ids=["unplugged-disk", "snapshot", "protection", "firewall-permission-and-pool"],
)
def test_rebuilt_vm_keeps_the_rest_of_its_configuration(
    lab: Lab, homelab: Homelab, via: str, additions: list[Callable[[Lab, int], None]]
) -> None:
    lab.reset("stopped-server")
    forget_join(lab, "pve1")
    vmid, vm = vm_on(lab, "pve1")
    old_system = system_disk(vm)
    given = belongings(lab, vmid, old_system)
    for add in additions:
        before = given
        add(lab, vmid)
        given = belongings(lab, vmid, old_system)
        assert given != before

    run = homelab("--via", via, **NO_JOIN)

    assert run.exit_code == 0, run.text
    assert system_disk(vm_on(lab, "pve1")[1]) != old_system, run.text
    assert belongings(lab, vmid, old_system) == given


def test_csi_volume_is_not_reported_missing_and_blocks_nothing(lab: Lab, homelab: Homelab, via: str) -> None:
    lab.reset("stopped-server")
    forget_join(lab, "pve1")
    vmid, vm = vm_on(lab, "pve1")
    content = "pvesh create /nodes/pve1/storage/local-lvm/content"
    lab.shell("pve1", f"{content} --vmid 9999 --filename vm-9999-pvc-5bc58ec7 --size 1G")
    change(lab, vmid, scsi2="local-lvm:vm-9999-pvc-5bc58ec7,backup=0")
    added = vm_on(lab, "pve1")[1]["config"]["scsi2"]

    run = homelab("--via", via, **NO_JOIN)

    assert run.exit_code == 0, run.text
    now = vm_on(lab, "pve1")[1]
    assert (system_disk(now) != system_disk(vm), now["config"]["scsi2"]) == (True, added), run.text
    lab.power_off(vmid)
    deleted = homelab.delete("pve1", str(vmid), "--yes", **NO_JOIN)
    assert deleted.exit_code == 0, deleted.text
    assert "vm-9999-pvc-5bc58ec7" in lab.shell("pve1", "pvesm list local-lvm")


def test_os_disk_attached_twice_is_reported_with_how_to_detach_one(lab: Lab, homelab: Homelab, via: str) -> None:
    lab.reset("stopped-server")
    forget_join(lab, "pve1")
    vmid, vm = vm_on(lab, "pve1")
    disk = system_disk(vm)
    change(lab, vmid, scsi1=disk)

    for options in ((), ("--replace", "k3s-vm-pve1"), ("--force-replace", "k3s-vm-pve1")):
        run = homelab("--via", via, *options, **NO_JOIN)
        assert (run.exit_code, system_disk(vm_on(lab, "pve1")[1])) == (3, disk), run.text
        assert f"its disk {disk} is attached twice (scsi0 and scsi1)" in run.err
        assert f"qm set {vmid} --delete scsi1" in run.err

    lab.shell("pve1", f"qm set {vmid} --delete scsi1")
    assert vm_on(lab, "pve1")[1]["config"] == vm["config"]
    assert homelab("--via", via, **NO_JOIN).exit_code == 0
    assert nodes_with_running_vm(lab) == ["pve1", "pve2", "pve3"]


def template(lab: Lab, vmid: int) -> None:
    lab.shell("pve1", f"qm template {vmid}")


def high_availability(lab: Lab, vmid: int) -> None:
    lab.shell("pve1", f"pvesh create /cluster/ha/resources --sid vm:{vmid}")


@pytest.mark.parametrize(
    ("guard", "sentence", "cure"),
    [
        (template, "it is a template", "VM_NAME_n"),
        (high_availability, "it is managed by Proxmox HA", "ha-manager remove vm:"),
    ],
)
@pytest.mark.parametrize("seed", ["stopped-server", "power-cut"])
@pytest.mark.core
def test_template_and_ha_managed_vm_are_not_even_started(
    lab: Lab, homelab: Homelab, via: str, guard: Callable[[Lab, int], None], sentence: str, cure: str, seed: str
) -> None:
    lab.reset(seed)
    vmid, before = vm_on(lab, "pve1")
    guard(lab, vmid)

    run = homelab("--via", via, **NO_JOIN)

    assert run.exit_code == 3, run.text
    after = lab.snapshot()["vms"][vmid]
    assert (after["status"], after["config"]["smbios1"]) == ("stopped", before["config"]["smbios1"])
    assert re.search(rf"cannot rebuild VM k3s-vm-pve1 \(vmid={vmid}\): |\(vmid={vmid}\) is left unchanged: ", run.err)
    assert sentence in run.err
    assert cure in run.err


@pytest.mark.parametrize(("joins_again", "exit_code"), [(True, 0), (False, 3)], ids=["ready-again", "not-ready"])
def test_guarded_vm_that_was_started_counts_as_healthy_once_it_rejoins(
    lab: Lab, homelab: Homelab, joins_again: bool, exit_code: int
) -> None:
    lab.reset("stopped")
    change(lab, 102, scsi1="vmdata:8")
    if not joins_again:
        lab.fault("stuck-boot", vm="k3s-vm-pve3")

    run = homelab("--json", VM_START_TIMEOUT="60")

    assert run.exit_code == exit_code, run.text
    assert json.loads(run.out)["exit_code"] == exit_code
    assert "started (VM is stopped, but it has the additional disk scsi1 (" in run.out


@pytest.mark.core
def test_vm_that_was_joined_keeps_its_os_where_no_cluster_is_named(lab: Lab, homelab: Homelab, via: str) -> None:
    lab.reset("stopped", disks=1)
    vmid, _ = vm_on(lab, "pve3")
    change(lab, vmid, tags="homelab;homelab-agent")
    before = uuids(lab)

    run = homelab("--via", via, **NO_JOIN)

    assert run.exit_code == 0, run.text
    assert uuids(lab) == before
    assert "it has joined a k3s cluster, but K3S_EXISTING_NODE_IP is not set" in run.out

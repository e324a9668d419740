"""Host devices, resource mappings, and the qm commands that show and apply pending changes."""

from __future__ import annotations

import json

import pytest

from pvelab.admin import SeedFailed
from replay.stage import Stage

VM = "/nodes/pve1/qemu/100"


@pytest.fixture
def stage(stage: Stage) -> Stage:
    stage.as_root("POST", "/nodes/pve1/qemu", {"vmid": "100", "memory": "64", "ide2": "local:cloudinit"})
    for name, node in (("gpu", "pve1"), ("elsewhere", "pve2")):
        stage.shell(f"pvesh create /cluster/mapping/pci --id {name} --map node={node},path=0000:01:00.0".split())
    return stage


@pytest.mark.parametrize(
    ("options", "outcome"),
    [
        ({"hostpci0": "mapping=gpu,pcie=1", "machine": "q35"}, "OK"),
        ({"hostpci0": "01:00", "usb0": "host=1a6e:089a"}, "OK"),
        ({"hostpci0": "mapping=gpu,pcie=1"}, "q35 machine model is not enabled"),
        ({"hostpci0": "mapping=elsewhere"}, "PCI device mapping not found for 'elsewhere'"),
        ({"hostpci0": "0000:42:00"}, "no PCI device found"),
        ({"usb0": "mapping=gpu"}, "USB device mapping not found for 'gpu'"),
    ],
)
def test_devices_are_checked_only_at_the_start(stage: Stage, options: dict[str, str], outcome: str) -> None:
    stage.as_root("PUT", f"{VM}/config", options)
    assert stage.outcome("POST", f"{VM}/status/start")[0].startswith(outcome)


def test_token_may_use_a_mapping_but_not_a_raw_device(stage: Stage) -> None:
    assert stage.outcome("POST", f"{VM}/config", hostpci0="mapping=gpu")[0] == "OK"
    assert "only root can set 'hostpci1'" in stage.outcome("POST", f"{VM}/config", hostpci1="01:00")[0]


def test_cloudinit_update_writes_the_pending_values(stage: Stage) -> None:
    stage.as_root("PUT", f"{VM}/config", {"ciuser": "ann"})
    assert stage.shell(["qm", "cloudinit", "pending", "100"]).out == "new ciuser: ann\n"
    stage.shell(["qm", "cloudinit", "update", "100"])
    assert stage.shell(["qm", "cloudinit", "pending", "100"]).out == "cur ciuser: ann\n"
    assert "user: ann" in stage.shell(["qm", "cloudinit", "dump", "100", "user"]).out


def test_reboot_applies_pending_changes_and_reset_does_not(lab) -> None:
    lab.reset("healthy")
    assert lab.shell("pve1", "qm agent 100 ping") == ""
    assert "cur memory: 3000" in lab.shell("pve1", "qm set 100 --memory 3000; qm reboot 100; qm pending 100")
    assert "new memory: 3100" in lab.shell("pve1", "qm set 100 --memory 3100; qm reset 100; qm pending 100")


def test_bad_config_fails_only_a_start_with_that_value(lab) -> None:
    lab.reset("healthy")
    lab.fault("bad-config", option="memory", value="3000")
    with pytest.raises(SeedFailed, match="QEMU exited"):
        lab.shell("pve1", "qm stop 100; qm set 100 --memory 3000; qm start 100")
    assert lab.shell("pve1", "qm set 100 --memory 3100; qm start 100; qm status 100").endswith("running\n")


@pytest.mark.parametrize(
    ("kind", "entry", "option", "reason"),
    [
        ("usb", "id=1a86:55d4", "--usb0 mapping=it", "usb device '1a86:55d4' not found"),
        ("pci", "path=0000:01:00.0", "--hostpci0 mapping=it", "pci device '0000:01:00.0' not found"),
        ("dir", "path=/mnt/media", "--virtiofs0 it", "Path /mnt/media does not exist"),
    ],
)
def test_unplugged_device_is_reported_and_prevents_a_start(lab, kind, entry, option, reason) -> None:
    def check(node: str) -> list[dict[str, str]]:
        (row,) = json.loads(lab.shell("pve3", f"pvesh get {path} --check-node {node} --output-format json"))
        return list(row["errors" if kind == "usb" else "checks"])

    path = f"/cluster/mapping/{kind}"
    lab.shell("pve1", f"pvesh create {path} --id it --map node=pve1,{entry}; qm create 900 --memory 64 {option}")
    lab.fault("device-unplugged", node="pve1", mapping="it")
    assert check("pve1") == [{"severity": "error", "message": f"Invalid configuration: {reason}\n"}]
    assert check("pve2") == [{"severity": "warning", "message": "No mapping for node pve2."}]
    with pytest.raises(SeedFailed, match=reason):
        lab.shell("pve1", "qm start 900")

    lab.clear_faults()
    assert check("pve1") == []
    assert lab.shell("pve1", "qm start 900; qm status 900").endswith("running\n")

"""A VM that its owner has migrated to another node."""

import json
import shutil

import pytest

from support.scenarios.world import ALL_MEMBERS, NAME, k3s, ready_members, system_disk

BLOCK_KEYS = ("NODE", "NODE_HOST", "STORAGE", "IMG_STORAGE", "CPU_RATIO", "MEMORY_RATIO", "NETWORK_IFACES")
WITHOUT_OTHER_BLOCKS = {f"{key}_{number}": None for key in BLOCK_KEYS for number in (1, 2)} | {"PVE_IPS": None}


@pytest.fixture(autouse=True)
def healthy(lab):
    lab.reset("healthy")


def migrate(lab):
    lab.shell("pve3", "pvesm set vmdata --nodes pve1,pve3; qm migrate 102 pve1 --online --with-local-disks")


def migrate_to_another_storage(lab):
    lab.shell("pve3", "pvesm add dir ssd --path /mnt/ssd --content images --nodes pve1")
    lab.shell("pve3", "qm migrate 102 pve1 --online --with-local-disks --targetstorage ssd")


@pytest.mark.parametrize(("settings", "warns"), [({}, True), ({"NODE_OFTEN_OFF_3": "1"}, False)])
def test_run_succeeds_while_the_old_host_is_off(lab, homelab, settings, warns):
    migrate(lab)
    lab.fault("node-down", node="pve3")

    run = homelab(**settings)

    assert run.exit_code == 0, run.text
    assert ("cannot reach Proxmox host pve3" in run.err) is warns
    assert "3 of 3 VMs running" in run.out
    assert k3s(lab)["nodes"][NAME]["labels"]["topology.kubernetes.io/zone"] == "pve1"
    assert f"pve1  {NAME}" in homelab("status", "pve1", **settings).out
    for host, rows in (("pve1", [("pve1", "Ready")]), ("pve3", [("pve3", "Ready on pve1")])) if warns else ():
        listed = json.loads(homelab("status", host, "--json").out)["nodes"]
        assert [(row["node"], row["state"]) for row in listed] == rows


def test_vm_whose_own_node_is_off_is_upgraded_with_the_others(lab, homelab):
    migrate(lab)
    lab.fault("node-down", node="pve3")

    run = homelab("upgrade", "--yes")

    assert run.exit_code == 0, run.text
    assert k3s(lab)["nodes"][NAME]["version"] != lab.spec.k3s_version


@pytest.mark.parametrize("is_stopped_by_user", [True, False])
def test_scheduled_run_reads_on_the_old_host_who_stopped_the_vm(lab, homelab, is_stopped_by_user):
    if is_stopped_by_user:
        lab.shell("pve3", "qm shutdown 102")
    migrate(lab)
    lab.power_off(102)

    run = homelab("--cron")

    assert run.exit_code == 0, run.text
    assert "power cut" not in run.text
    assert lab.snapshot()["vms"][102]["status"] == ("stopped" if is_stopped_by_user else "running")


def test_vm_on_another_node_that_is_off_is_reported(lab, homelab):
    migrate(lab)
    lab.fault("node-down", node="pve1")

    run = homelab()

    assert run.exit_code == 3, run.text
    assert "pve3: no changes were made: the VM is on pve1, which is unreachable\n  Check the power" in run.err


def test_vm_is_rebuilt_on_a_node_without_a_block_and_keeps_its_storage_bridge_and_size(lab, homelab):
    migrate_to_another_storage(lab)
    lab.power_off(102)
    before = lab.snapshot()["vms"][102]

    run = homelab(**WITHOUT_OTHER_BLOCKS, NETWORK_IFACES_3="vmbr7")

    assert run.exit_code == 0, run.text
    after = lab.snapshot()["vms"][102]
    assert (after["node"], ready_members(lab)) == ("pve1", ALL_MEMBERS)
    assert system_disk(after) != system_disk(before)
    assert after["config"]["scsi0"].startswith("ssd:")
    assert all(after["config"][key] == before["config"][key] for key in ("cores", "memory", "net0"))


def test_only_the_table_of_status_accepts_a_node_without_a_block_that_has_a_vm(lab, homelab):
    migrate(lab)

    assert f"pve1  {NAME}" in homelab("status", "pve1", **WITHOUT_OTHER_BLOCKS).out
    for arguments in (("status", "pve2"), ("status", "pve1", "--json"), ("plan", "pve1")):
        assert homelab(*arguments, **WITHOUT_OTHER_BLOCKS).exit_code == 2


def test_trust_of_a_named_vm_covers_a_node_without_a_block_only_if_it_has_that_vm(lab, homelab):
    migrate(lab)

    run = homelab("trust", "k3s-vm-pve3", **WITHOUT_OTHER_BLOCKS)

    addresses = {f"pve{number}": lab.network.node(number) for number in (1, 2, 3)}
    assert [name for name, address in addresses.items() if address in run.out] == ["pve1", "pve3"]


def test_stopping_the_new_host_includes_the_vm_and_runs_succeed_while_that_host_is_off(lab, homelab):
    migrate(lab)
    assert homelab("stop", "pve1", **WITHOUT_OTHER_BLOCKS).exit_code == 0
    assert lab.snapshot()["vms"][102]["status"] == "stopped"
    lab.fault("node-down", node="pve1")

    run = homelab(**WITHOUT_OTHER_BLOCKS)

    assert run.exit_code == 0, run.text
    assert "stopped on purpose" in run.out


@pytest.mark.skipif(not shutil.which("ssh"), reason="needs the ssh client")
def test_rebuilt_vm_without_a_guest_agent_is_recognized_after_its_disk_was_renamed(lab, homelab):
    assert homelab("--replace", NAME).exit_code == 0
    migrate_to_another_storage(lab)
    lab.fault("agent-missing", vm=NAME)

    run = homelab("ssh", NAME, "true")

    assert run.exit_code == 0, run.text


def test_new_zone_survives_a_restart_of_k3s(lab, homelab):
    migrate(lab)
    assert k3s(lab)["nodes"][NAME]["labels"]["failure-domain.beta.kubernetes.io/zone"] == "pve3"
    assert homelab().exit_code == 0

    lab.shell(NAME, "systemctl restart k3s-agent")

    assert k3s(lab)["nodes"][NAME]["labels"]["topology.kubernetes.io/zone"] == "pve1"
    assert "zone=pve1" in lab.shell(NAME, "cat /etc/rancher/k3s/config.yaml")


def test_label_that_something_keeps_removing_is_set_again_but_announced_once(lab, homelab, receiver):
    settings = {"K3S_LABELS_3": "disk=ssd", "NOTIFY_URL": f"{receiver.url}/notify", "BACKUP_DIR": "off"}
    homelab("--cron", **settings)
    assert ["disk=ssd" in message.text for message in receiver.taken()] == [True]
    lab.shell("k3s-server", f"kubectl label node {NAME} disk-")

    run = homelab("--cron", **settings)

    assert (run.exit_code, run.out, run.err, receiver.taken()) == (0, "", "", [])
    assert k3s(lab)["nodes"][NAME]["labels"]["disk"] == "ssd"

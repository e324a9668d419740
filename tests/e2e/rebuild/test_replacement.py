"""An interrupted rebuild resumes, and changes that users make during a rebuild are kept."""

from __future__ import annotations

import json
from collections.abc import Callable

import pytest
from proxmoxer import ResourceException

from lab.lab_clients import api
from pvelab.lab import Arrival, Lab
from support.scenarios.half_replaced import begin_to_replace
from support.scenarios.harness import Homelab, over_api_and_ssh
from support.scenarios.interruptions import killed, killed_at_command, left_over, open_writes, tags
from support.scenarios.long_waits import with_sparse_polling
from support.scenarios.world import (
    ALL_MEMBERS,
    NO_JOIN,
    ONLY_PVE3,
    asked,
    before,
    cannot_move_data,
    change,
    giving_up,
    k3s,
    never_joined,
    pool_members,
    power_off,
    ready_members,
    servers,
    system_disk,
    uuid_of,
    uuids,
    vm_on,
)


def dress(lab: Lab) -> tuple[int, dict[str, str]]:
    """Give the VM on the third node the settings that a rebuild keeps. Return its VMID and settings."""
    vmid, _ = vm_on(lab, "pve3")
    lab.shell("pve3", f"qm set {vmid} --description 'rack 2' --startup order=3 --tags 'homelab;homelab-agent;mine'")
    lab.shell("pve1", "pvesh create /pools --poolid lab")
    lab.shell("pve1", f"pvesh set /pools/lab --vms {vmid}")
    _, vm = vm_on(lab, "pve3")
    return vmid, dict(vm["config"])


WRITE = "(POST|PUT)"
"""Over SSH, `qm set` is both."""
CONFIG = "/nodes/pve3/qemu/[0-9]+/config"
START = "/nodes/pve3/qemu/[0-9]+/status/start"
CUTS = {
    "api": [(WRITE, CONFIG, False), ("POST", START, False), ("POST", START, True)],
    "ssh": [(WRITE, CONFIG, True), ("PUT", "/nodes/pve3/qemu/[0-9]+/resize", False)],
}
"""The requests at which successive runs are killed, and whether each request is still carried out."""


@over_api_and_ssh
def test_rebuild_that_is_killed_repeatedly_resumes_where_it_stopped(lab: Lab, homelab: Homelab, via: str) -> None:
    lab.reset("stopped")
    vmid, old = dress(lab)
    for method, path, after in CUTS[via]:
        with killed(method, path, after=after):
            homelab("--via", via)

    run = homelab("--via", via)

    assert run.exit_code == 0, run.text
    found, vm = vm_on(lab, "pve3")
    config = vm["config"]
    assert found == vmid
    assert {key: config[key] for key in ("smbios1", "net0", "startup")} == {
        key: old[key] for key in ("smbios1", "net0", "startup")
    }
    assert config["tags"] == "homelab;homelab-agent;mine"
    assert config["description"].startswith("rack 2\n\nhomelab: ")
    assert "\n\nhomelab: replaced 20" in config["description"]
    assert config["unused0"] == old["scsi0"].partition(",")[0] != system_disk(vm)
    assert pool_members(lab, "lab") == {vmid}
    assert ready_members(lab) == ALL_MEMBERS
    assert "k3s-vm-pve3" not in servers(lab)
    assert left_over(lab) == {}
    assert open_writes(homelab) == 0


@with_sparse_polling
@pytest.mark.parametrize("is_cut_off", [False, True], ids=["goes-on", "cut-off"])
def test_disk_of_a_killed_import_is_removed_only_if_nothing_writes_to_it(
    lab: Lab, homelab: Homelab, is_cut_off: bool
) -> None:
    """`qm set` is not a task and keeps running after its run is killed. So does a PUT whose caller timed out."""
    lab.reset("stopped")
    vmid, vm = vm_on(lab, "pve3")
    with killed("POST", CONFIG):
        homelab()
    node = api(lab, "pve3").nodes("pve3")
    (image,) = node.storage("local").content.get(content="import")
    lab.fault("slow-imports", seconds=150)
    with pytest.raises(ResourceException, match="596"):
        node.qemu(vmid).config.put(scsi0=f"vmdata:0,import-from={image['volid']}")
    if is_cut_off:
        lab.fault("node-down", node="pve3")
        lab.shell("pve1", "sleep 10")
    lab.clear_faults()

    run = homelab()

    assert (run.exit_code, "partly written OS disk" in run.err) == (0, is_cut_off), run.text
    assert system_disk(vm) in str(vm_on(lab, "pve3")[1]["config"])
    assert left_over(lab) == {}
    assert ready_members(lab) == ALL_MEMBERS


@pytest.mark.parametrize("is_deleted", [False, True], ids=["before-destroy", "destroy"])
def test_rebuild_started_by_an_earlier_version_is_finished(
    lab: Lab, homelab: Homelab, via: str, is_deleted: bool
) -> None:
    lab.reset("stopped", disks=1)
    vmid, old = dress(lab)
    begin_to_replace(lab, homelab, vmid, is_deleted=is_deleted)

    run = homelab("--via", via)

    assert run.exit_code == 0, run.text
    found, vm = vm_on(lab, "pve3")
    config = vm["config"]
    assert found == vmid
    assert (config["net0"], config["startup"]) == (old["net0"], old["startup"])
    assert config["tags"] == "homelab;homelab-agent;mine"
    assert config["description"].startswith("rack 2\n\nhomelab: replaced 20")
    assert pool_members(lab, "lab") == {vmid}
    assert ready_members(lab) == ALL_MEMBERS
    assert left_over(lab) == {}


@pytest.mark.parametrize(
    ("via", "method", "path"),
    [("api", "DELETE", "/nodes/pve3/qemu/[0-9]+"), ("ssh", "POST", "/nodes/pve3/qemu")],
    ids=["destroy", "create"],
)
def test_vm_that_never_ran_is_created_again_with_its_settings_after_a_killed_run(
    lab: Lab, homelab: Homelab, via: str, method: str, path: str
) -> None:
    lab.reset("half-built")
    vmid, old = vm_on(lab, "pve3")
    with killed(method, path, after=True):
        homelab("--via", via, **ONLY_PVE3, **NO_JOIN)

    run = homelab("--via", via, **ONLY_PVE3, **NO_JOIN)

    assert run.exit_code == 0, run.text
    found, vm = vm_on(lab, "pve3")
    assert (found, vm["config"]["net0"]) == (vmid, old["config"]["net0"])
    assert "homelab: replaced" not in vm["config"]["description"]
    (journal,) = homelab.home.glob("state/homelab/*/journal.jsonl")
    assert '"replaced"' not in journal.read_text()


def test_running_unfinished_vm_completes_the_interrupted_work(lab: Lab, homelab: Homelab) -> None:
    lab.reset("half-built")
    with killed("POST", "/nodes/pve3/qemu/[0-9]+/status/start", after=True):
        homelab("--via", "api", **ONLY_PVE3, **NO_JOIN)

    assert homelab("--via", "api", **ONLY_PVE3, **NO_JOIN).exit_code == 0

    (journal,) = homelab.home.glob("state/homelab/*/journal.jsonl")
    assert journal.read_text().count('"given-up"') == 1


def test_vm_is_started_if_its_rebuild_turns_out_to_be_impossible(lab: Lab, homelab: Homelab, via: str) -> None:
    lab.reset("stopped")
    there = uuids(lab)
    lab.fault("image-broken", how="missing")

    run = homelab("--via", via)

    assert run.exit_code == 0, run.text
    assert uuids(lab) == there
    assert ready_members(lab) == ALL_MEMBERS
    assert "VM k3s-vm-pve3 (vmid=102) started (" in run.out
    assert "404" in run.out


def test_deleted_vm_is_recreated_from_the_record_even_if_its_storage_is_gone(lab: Lab, homelab: Homelab) -> None:
    lab.shell("pve3", "mkdir -p /srv/gone && pvesm add dir gone --path /srv/gone --content images")
    there = {"IMG_STORAGE_3": "gone", "VMID_3": "321", **ONLY_PVE3, **NO_JOIN}
    assert homelab(**there).exit_code == 0
    power_off(lab, "pve3")
    net0 = "virtio=BC:24:11:00:03:21,bridge=vmbr0"
    change(lab, 321, net0=net0, startup="order=7", tags="homelab;mine")
    begin_to_replace(lab, homelab, 321)
    lab.shell("pve3", "pvesm remove gone")

    run = homelab(**ONLY_PVE3, **NO_JOIN)

    assert run.exit_code == 0, run.text
    assert "VM k3s-vm-pve3 (vmid=321) rebuilt (an earlier rebuild was unfinished)" in run.out
    config = lab.snapshot()["vms"][321]["config"]
    assert (config["tags"], config["startup"]) == ("homelab;mine", "order=7")
    assert "BC:24:11:00:03:21" in config["net0"]
    assert "homelab: replaced " in config["description"]


def test_server_that_was_removed_from_the_cluster_and_not_deleted_yet_is_replaced_by_a_server(
    lab: Lab, homelab: Homelab, via: str
) -> None:
    lab.reset("stopped-server", disks=1)
    vmid, old = vm_on(lab, "pve1")
    begin_to_replace(lab, homelab, vmid, is_deleted=False)

    run = homelab("--via", via)

    assert run.exit_code == 0, run.text
    assert system_disk(vm_on(lab, "pve1")[1]) != system_disk(old)
    assert "k3s-vm-pve1" in servers(lab)
    assert ready_members(lab) == ALL_MEMBERS
    assert tags(lab)[vmid] == "homelab;homelab-server"


def test_replacement_gets_another_vmid_when_its_own_was_taken(lab: Lab, homelab: Homelab, via: str) -> None:
    lab.reset("stopped", disks=1)
    vmid, old = dress(lab)
    begin_to_replace(lab, homelab, vmid)
    lab.shell("pve1", f"qm create {vmid} --name theirs")

    run = homelab("--via", via)

    assert run.exit_code == 0, run.text
    found, vm = vm_on(lab, "pve3")
    assert found == 103
    assert vm["config"]["net0"] == old["net0"]


def test_network_card_that_a_user_has_added_keeps_its_address_once_it_is_in_env(lab: Lab, homelab: Homelab) -> None:
    lab.reset("stopped")
    lab.shell("pve3", "qm set 102 --net1 virtio,bridge=vmbr0 --ipconfig1 ip=10.9.9.9/24")
    before = uuids(lab)

    run = homelab(NETWORK_IFACES_3="vmbr0,vmbr0")

    assert uuids(lab)[102] != before[102], run.text
    config = vm_on(lab, "pve3")[1]["config"]
    assert ("net1" in config, config["ipconfig1"]) == (True, "ip=10.9.9.9/24")


@pytest.mark.parametrize("is_refused", [False, True], ids=["at-once", "by-the-next-run"])
def test_new_node_inherits_manually_added_labels_and_taints(lab: Lab, homelab: Homelab, is_refused: bool) -> None:
    lab.reset("healthy", disks=1)
    given = "zigbee=true node-role.kubernetes.io/worker=worker"
    lab.shell("k3s-server", f"sudo k3s kubectl label node k3s-vm-pve3 {given}")
    lab.shell("k3s-server", "sudo k3s kubectl taint node k3s-vm-pve3 weak=yes:PreferNoSchedule")
    before = uuids(lab)
    if is_refused:
        lab.fault("on", do="error", command="k3s kubectl label", node="k3s-server", text="no answer")

    run = homelab("--force-replace", "pve3")

    assert run.exit_code == 0, run.text
    assert uuids(lab)[102] != before[102]
    if is_refused:
        assert "kubectl label node k3s-vm-pve3 " in run.err
        lab.clear_faults()
        run = homelab()
        assert "previous k3s node" not in homelab().text
    node = k3s(lab)["nodes"]["k3s-vm-pve3"]
    assert (node["labels"]["zigbee"], node["labels"]["node-role.kubernetes.io/worker"]) == ("true", "worker")
    shown = lab.shell("k3s-server", "sudo k3s kubectl get node k3s-vm-pve3 -o json")
    assert {"key": "weak", "value": "yes", "effect": "PreferNoSchedule"} in json.loads(shown)["spec"]["taints"]
    assert "k3s-vm-pve3 now has the labels and taints of its previous k3s node: " in run.out


def test_labels_come_back_if_the_run_is_killed_before_the_new_os_has_joined(lab: Lab, homelab: Homelab) -> None:
    lab.reset("healthy", disks=1)
    lab.shell("k3s-server", "sudo k3s kubectl label node k3s-vm-pve3 zigbee=true")
    with killed_at_command("sh /var/lib/homelab/install-k3s.sh"):
        homelab("--force-replace", "pve3")
    assert "k3s-vm-pve3" not in k3s(lab)["nodes"]

    run = homelab()

    assert run.exit_code == 0, run.text
    assert k3s(lab)["nodes"]["k3s-vm-pve3"]["labels"]["zigbee"] == "true"


def test_node_that_could_not_leave_the_cluster_is_given_no_labels(lab: Lab, homelab: Homelab) -> None:
    lab.reset("healthy", disks=1)
    lab.shell("k3s-server", "sudo k3s kubectl label node k3s-vm-pve3 zigbee=true")
    lab.fault("on", do="error", command="k3s kubectl delete node", node="k3s-server", text="no answer")

    run = homelab("--force-replace", "pve3")

    assert (run.exit_code, "was rolled back to its old OS" in run.text) == (3, True), run.text
    assert ready_members(lab) == ALL_MEMBERS
    lab.clear_faults()
    assert "previous k3s node" not in run.text + homelab().text


def test_server_recreated_as_an_agent_is_schedulable(lab: Lab, homelab: Homelab) -> None:
    lab.reset("healthy")
    given = "node-role.kubernetes.io/control-plane:NoSchedule CriticalAddonsOnly=true:NoExecute weak=yes:NoSchedule"
    lab.shell("k3s-server", f"sudo k3s kubectl taint node k3s-vm-pve1 {given}")

    run = homelab("--replace", "pve1", K3S_ROLE_1="agent")

    assert run.exit_code == 0, run.text
    shown = lab.shell("k3s-server", "sudo k3s kubectl get node k3s-vm-pve1 -o json")
    assert [taint["key"] for taint in json.loads(shown)["spec"]["taints"]] == ["weak"]


def test_label_that_is_removed_from_env_does_not_come_back_from_the_old_vm(lab: Lab, homelab: Homelab) -> None:
    lab.reset("healthy", disks=1)
    homelab(K3S_LABELS_3="disk=ssd")
    assert homelab("--replace", "pve3", K3S_LABELS_3="disk=ssd").exit_code == 0
    lab.shell("k3s-server", "sudo k3s kubectl label node k3s-vm-pve3 disk-")

    run = homelab()

    assert run.exit_code == 0, run.text
    assert "disk" not in k3s(lab)["nodes"]["k3s-vm-pve3"]["labels"]


def test_vm_that_a_user_starts_after_its_rebuild_was_killed_keeps_its_os(lab: Lab, homelab: Homelab) -> None:
    lab.reset("stopped")
    there = uuids(lab)
    with killed(WRITE, CONFIG, after=True):
        homelab()
    lab.shell("pve3", "qm start 102")

    assert homelab().exit_code == 0

    assert uuids(lab) == there
    assert "homelab: rebuilding" not in lab.snapshot()["vms"][102]["config"]["description"]
    assert ready_members(lab) == ALL_MEMBERS
    written = len(lab.writes)
    assert homelab().exit_code == 0
    assert len(lab.writes) == written


@pytest.mark.parametrize("settings", [{}, {"STOPPED_VM": "start"}], ids=["by-hand", "does-not-start"])
def test_no_second_vm_is_rebuilt_while_an_interrupted_rebuild_is_finished(
    lab: Lab, homelab: Homelab, settings: dict[str, str]
) -> None:
    lab.reset("stopped")
    never_joined(lab)
    with killed("POST", "/nodes/pve3/qemu/[0-9]+/status/start"):
        homelab(**NO_JOIN)
    vmid, vm = vm_on(lab, "pve2")
    power_off(lab, "pve2")
    change(lab, vmid, net0=vm["config"]["net0"].replace("vmbr0", "vmbr9"))

    run = homelab(**settings, **NO_JOIN)

    assert run.exit_code == 3, run.text
    assert "rebuilt (an earlier rebuild is unfinished)" in run.out
    assert f"cannot start VM k3s-vm-pve2 (vmid={vmid})" in run.err
    assert uuid_of(vm_on(lab, "pve2")[1]) == uuid_of(vm)


def test_network_card_that_a_user_has_added_and_a_tag_set_during_the_rebuild_stay(
    lab: Lab, homelab: Homelab, via: str
) -> None:
    lab.reset("paused")
    lab.shell("pve3", "qm set 102 --net1 virtio,bridge=vmbr0 --ipconfig1 ip=10.9.9.9/24")
    old = uuids(lab)[102]
    tagged = "homelab;homelab-unfinished;mine"
    before(lab, "POST .*/102/status/stop", lambda: change(lab, 102, tags=tagged))

    run = homelab("--via", via, NETWORK_IFACES_3="vmbr0")

    assert (run.exit_code, uuids(lab)[102] != old) == (0, True), run.text
    assert tags(lab)[102] == "homelab;homelab-agent;mine"
    config = vm_on(lab, "pve3")[1]["config"]
    assert ("net1" in config, config["ipconfig1"]) == (True, "ip=10.9.9.9/24")


def test_failed_vm_that_a_user_has_taken_over_is_not_removed(lab: Lab, homelab: Homelab, via: str) -> None:
    before(lab, "POST .*/status/start", lambda: change(lab, 100, name="mine-now"))
    lab.fault("task-fails", kind="qmstart", node="pve3")

    run = homelab("--via", via, **ONLY_PVE3, **NO_JOIN)

    assert run.exit_code == 1, run.text
    assert lab.snapshot()["vms"][100]["config"]["name"] == "mine-now"


def change_notes(lab: Lab) -> None:
    """Edit the notes of the VM on the third node, as a user would."""
    change(lab, vm_on(lab, "pve3")[0], description="do not delete, Bob")


def test_vm_added_to_ha_during_the_image_download_is_left_to_ha(lab: Lab, homelab: Homelab, via: str) -> None:
    lab.reset("stopped")
    there = uuids(lab)
    to_ha = "pvesh create /cluster/ha/resources --sid vm:102 --state stopped"
    before(lab, "POST .*/download-url", lambda: lab.shell("pve3", to_ha))

    run = homelab("--via", via)

    assert run.exit_code == 3, run.text
    assert "cannot rebuild VM k3s-vm-pve3 (vmid=102): it has changed since it was checked" in run.err
    assert uuids(lab) == there


def test_notes_that_a_user_writes_while_the_vm_leaves_the_cluster_stay(lab: Lab, homelab: Homelab, via: str) -> None:
    lab.reset("stopped", disks=1)
    cannot_move_data(lab)
    before(lab, ".*delete node.*", lambda: change_notes(lab))

    run = homelab(*giving_up("pve3"), "--via", via)

    assert run.exit_code == 0, run.text
    config = lab.snapshot()["vms"][102]["config"]
    assert config["description"].startswith("do not delete, Bob")
    assert "unused0" in config
    assert ready_members(lab) == ALL_MEMBERS


def is_password(arrival: Arrival) -> bool:
    return "cipassword" in arrival.params or "--cipassword" in arrival.command_line


@pytest.mark.parametrize(
    ("via", "moment"), [("api", "PUT .*/resize"), ("ssh", is_password)], ids=["resize", "password"]
)
def test_new_vm_that_a_user_changes_before_its_first_start_is_left_until_the_next_run(
    lab: Lab, homelab: Homelab, via: str, moment: str | Callable[[Arrival], bool]
) -> None:
    before(lab, moment, lambda: change_notes(lab))
    password = {"CLOUD_PASSWORD": "canary pass#1"}

    run = homelab("--via", via, **ONLY_PVE3, **NO_JOIN, **password)

    assert run.exit_code == 1, run.text
    assert "checksum mismatch" in run.err
    assert tags(lab) == {100: "homelab;homelab-unfinished"}
    assert lab.snapshot()["vms"][100]["status"] == "stopped"
    again = homelab("--via", via, **ONLY_PVE3, **NO_JOIN, **password)
    assert again.exit_code == 0, again.text
    assert tags(lab) == {100: "homelab"}
    assert lab.snapshot()["vms"][100]["config"]["cipassword"].startswith("$5$")


@over_api_and_ssh
def test_concurrent_config_change_is_not_overwritten(lab: Lab, homelab: Homelab, via: str) -> None:
    def takes_mark_away(arrival: Arrival) -> bool:
        is_change = asked(arrival) == "PUT /nodes/pve3/qemu/100/config"
        has_tags = "tags" in arrival.params or "--tags" in arrival.command_line
        return is_change and has_tags and lab.snapshot()["vms"][100]["status"] == "running"

    before(lab, takes_mark_away, lambda: change_notes(lab))

    run = homelab("--via", via, **ONLY_PVE3, **NO_JOIN)

    assert run.exit_code == 3, run.text
    assert "checksum mismatch" in run.err
    assert tags(lab) == {100: "homelab;homelab-unfinished"}
    assert homelab("--via", via, **ONLY_PVE3, **NO_JOIN).exit_code == 0
    assert tags(lab) == {100: "homelab"}
    assert lab.snapshot()["vms"][100]["config"]["description"].startswith("do not delete, Bob")


@with_sparse_polling
def test_running_vms_are_rebuilt_in_turn_until_one_fails(lab: Lab, homelab: Homelab) -> None:
    lab.reset("healthy", datastore="sqlite")
    lab.fault("stuck-first-boot")
    old = uuids(lab)

    run = homelab("--replace", "pve1", "--replace", "pve2", "--replace", "pve3")

    assert run.exit_code == 3, run.text
    assert uuids(lab) == old
    assert ready_members(lab) == ALL_MEMBERS
    assert "VM k3s-vm-pve1 (vmid=100) was rolled back to its old OS: its new OS failed: " in run.text
    assert "the rebuild of k3s-vm-pve1 failed" in run.text


@with_sparse_polling
def test_member_blocked_by_a_disruption_budget_does_not_stop_the_next_rebuild(lab: Lab, homelab: Homelab) -> None:
    lab.reset("healthy", datastore="sqlite", disks=1)
    lab.fault("pod-on", node="k3s-vm-pve1", kind="budget")
    old = uuids(lab)

    run = homelab("--force-replace", "pve1", "--force-replace", "pve2")

    assert run.exit_code == 3, run.text
    assert [vmid for vmid, uuid in uuids(lab).items() if old.get(vmid) != uuid] == [101]
    assert ready_members(lab) == ALL_MEMBERS


def test_requested_rebuild_is_refused_while_a_copy_of_the_vm_runs(lab: Lab, homelab: Homelab) -> None:
    lab.reset("healthy")
    vmid, vm = vm_on(lab, "pve3")
    lab.move_vm(vmid, "pve2")
    lab.shell("pve2", f"qm set {vmid} --name restored-copy")
    config = vm["config"]
    lab.shell("pve3", f"qm create 150 --name k3s-vm-pve3 --smbios1 '{config['smbios1']}' --tags '{config['tags']}'")
    there = uuids(lab)

    assert homelab("--node", "pve3", "--replace", "pve3").exit_code == 3
    assert homelab.delete("pve3", "150", "--yes", "--force").exit_code == 1

    assert uuids(lab) == there
    assert ready_members(lab) == ALL_MEMBERS


def test_backup_starting_during_a_drain_skips_that_vm_and_the_next_is_rebuilt(lab: Lab, homelab: Homelab) -> None:
    lab.reset("healthy", datastore="sqlite")
    before(
        lab,
        lambda arrival: "kubectl drain" in arrival.command_line,
        lambda: lab.fault("task-runs", node="pve1", kind="vzdump", vmid=100),
    )
    old = uuids(lab)

    run = homelab("--replace", "pve1", "--replace", "pve2")

    assert run.exit_code == 3, run.text
    assert [vmid for vmid, uuid in uuids(lab).items() if old.get(vmid) != uuid] == [101]
    assert ": 3 of " in run.out
    assert ready_members(lab) == ALL_MEMBERS

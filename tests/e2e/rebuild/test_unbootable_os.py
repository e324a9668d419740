"""VMs with one disk whose OS no longer boots: a new one reads their k3s data from the old disk."""

from __future__ import annotations

import pytest

from pvelab.lab import Lab
from support.scenarios.harness import Homelab
from support.scenarios.interruptions import killed, killed_at_command, left_over
from support.scenarios.long_waits import with_sparse_polling
from support.scenarios.one_disk import AGENT, PHOTO, SERVER, member, with_photo
from support.scenarios.user_data import APP, HOME, add_pod
from support.scenarios.world import ALL_MEMBERS, k3s, ready_members, system_disk, vm_on

pytestmark = with_sparse_polling


CONSENT = ("rebuild", AGENT, "--force")


def break_system(lab: Lab, name: str) -> str:
    """Make the OS unbootable, and return its disk."""
    vmid, vm = vm_on(lab, node := name.removeprefix("k3s-vm-"))
    lab.fault("broken-system", vm=name)
    lab.shell(node, f"qm stop {vmid}")
    return system_disk(vm)


def disks(lab: Lab, node: str = "pve3") -> dict[str, str]:
    config = vm_on(lab, node)[1]["config"]
    return {
        key: text.partition(",")[0] for key, text in config.items() if key.rstrip("0123456789") in ("scsi", "unused")
    }


@pytest.fixture
def broken(lab: Lab) -> tuple[object, str]:
    """Break an agent that has a volume, and return its identity and its disk."""
    lab.reset("healthy", disks=1)
    with_photo(lab, AGENT)
    return member(lab, AGENT), break_system(lab, AGENT)


@pytest.mark.parametrize(
    ("seed", "options", "name", "via"),
    [
        pytest.param("healthy", {}, AGENT, "ssh", id="agent"),
        pytest.param("healthy", {}, SERVER, "api", id="one-of-three-servers"),
        pytest.param("self-founded", {"servers": 1}, SERVER, "api", id="only-server"),
    ],
)
def test_vm_keeps_its_identity_volumes_and_user_files(
    lab: Lab, homelab: Homelab, seed: str, options: dict[str, int], name: str, via: str
) -> None:
    lab.reset(seed, disks=1, **options)
    node, members = name.removeprefix("k3s-vm-"), ready_members(lab)
    with_photo(lab, name)
    lab.shell(name, f"mkdir {APP}; echo state > {APP}/db; echo notes > {HOME}/notes")
    lab.shell(name, f"echo '{HOME} /mnt none bind' >> /etc/fstab")
    if name == AGENT:
        add_pod(lab, APP)
    before = member(lab, name)
    assert homelab().exit_code == 0
    old = break_system(lab, name)

    run = homelab("--via", via)

    assert run.exit_code == 0, run.text
    assert (") rebuilt (" in run.out, "joined" in run.out, "undo" in run.text) == (True, False, False), run.text
    assert (member(lab, name), ready_members(lab), left_over(lab)) == (before, members, {})
    assert (disks(lab, node).keys(), disks(lab, node)["unused0"]) == ({"scsi0", "scsi20", "unused0"}, old)
    assert lab.shell(name, "cat /mnt/notes") == "notes\n"
    may_be_used = name == AGENT or seed == "self-founded"  # by a pod; or the cluster could not be asked
    assert lab.shell(name, f"cat {APP}/db || true") == "state\n" * may_be_used
    assert (f"an app without a pod keeps elsewhere exist only on {old}" in run.err) == (seed == "self-founded")
    assert k3s(lab)["lost_writes"] == []
    assert "cannot roll back" in homelab("undo", name, "--yes").text


@pytest.mark.parametrize(
    ("command", "text"),
    [
        ("mount -o ro", "mount: /run/homelab-old: can't read superblock on /dev/sdb1."),
        ("stat -c", "stat: cannot statx '/run/homelab-old/etc/rancher': Structure needs cleaning"),
        ("du -sxB1", "du: cannot read directory: Input/output error"),
    ],
    ids=["unreadable", "folder-damaged", "damaged"],
)
def test_unreadable_old_disk_causes_a_rollback_until_the_data_loss_is_accepted(
    lab: Lab, homelab: Homelab, broken: tuple[object, str], command: str, text: str
) -> None:
    lab.fault("on", do="error", command=command, status=32, text=text)

    run = homelab()

    assert (run.exit_code, text in " ".join(run.text.split())) == (3, True), run.text
    assert disks(lab) == {"scsi0": broken[1]}
    assert " ".join(CONSENT) in run.text
    assert homelab(*CONSENT).exit_code == 0
    assert (disks(lab)["unused0"], ready_members(lab)) == (broken[1], ALL_MEMBERS)


@pytest.mark.parametrize(
    ("setting", "cure"), [("--protection 1", "--protection 0"), ("--hotplug network", "--delete hotplug")]
)
def test_vm_without_disk_hotplug_is_left_alone(
    lab: Lab, homelab: Homelab, broken: tuple[object, str], setting: str, cure: str
) -> None:
    lab.shell("pve3", f"qm set 102 {setting}")

    run = homelab()

    assert (run.exit_code, disks(lab)) == (3, {"scsi0": broken[1]}), run.text
    assert f"qm set 102 {cure}" in run.text


def test_k3s_directory_that_is_a_link_is_not_followed_into_the_new_os(lab: Lab, homelab: Homelab) -> None:
    lab.reset("healthy", disks=1)
    with_photo(lab, AGENT)
    lab.shell(AGENT, "ln -s /srv /var/lib/longhorn")
    old = break_system(lab, AGENT)

    run = homelab()

    assert (run.exit_code, disks(lab)) == (3, {"scsi0": old}), run.text
    assert "/var/lib/longhorn is a symbolic link" in " ".join(run.text.split())


def test_data_of_an_old_os_that_boots_after_a_power_cut_during_the_copy_wins(
    lab: Lab, homelab: Homelab, broken: tuple[object, str]
) -> None:
    with killed_at_command("umount /run/homelab-old"):
        homelab()
    lab.clear_faults()
    lab.shell("pve3", "qm stop 102; qm start 102")
    lab.wait_until(lambda: AGENT in ready_members(lab))
    lab.shell(AGENT, f"echo newer > {PHOTO}")

    run = homelab()

    assert run.exit_code == 0, run.text
    assert (lab.shell(AGENT, f"cat {PHOTO}"), ready_members(lab)) == ("newer\n", ALL_MEMBERS)
    assert "detach its old OS disk\npve3: starting the OS\n" in run.steps
    assert disks(lab)["unused0"] == broken[1]


def test_undo_rolls_back_an_interrupted_copy(lab: Lab, homelab: Homelab, broken: tuple[object, str]) -> None:
    with killed_at_command("umount /run/homelab-old"):
        homelab()

    homelab("undo", AGENT, "--yes")

    assert (disks(lab).keys(), disks(lab)["scsi0"]) == ({"scsi0", "scsi20"}, broken[1])
    assert homelab("--replace", AGENT).exit_code == 0
    assert member(lab, AGENT) == broken[0]


def test_undo_does_not_restore_old_data_once_the_copy_is_committed(
    lab: Lab, homelab: Homelab, broken: tuple[object, str]
) -> None:
    with killed_at_command("mv /var/lib/homelab/data/system-id.new"):
        homelab()

    refused, run = homelab("undo", AGENT, "--yes"), homelab()

    assert (refused.exit_code, "cannot roll back" in refused.text) == (3, True), refused.text
    assert (run.exit_code, member(lab, AGENT), ready_members(lab)) == (0, broken[0], ALL_MEMBERS), run.text
    assert "may hold the only copy of some files" in run.text


@pytest.mark.usefixtures("broken")
def test_copy_that_cannot_be_committed_leaves_no_staged_id(lab: Lab, homelab: Homelab) -> None:
    staged_id = "/var/lib/homelab/data/system-id.new"
    lab.fault("on", do="error", command=f"mv {staged_id}", status=1, text="mv: Input/output error")

    run = homelab()

    assert (run.exit_code, "cannot write to the data disk" in run.text) == (3, True), run.text
    assert staged_id not in lab.files(AGENT)


@pytest.mark.parametrize("is_repaired", [False, True], ids=["still-hangs", "repaired-by-its-owner"])
def test_run_killed_before_shutdown_is_finished_unless_the_old_os_works_again(
    lab: Lab, homelab: Homelab, broken: tuple[object, str], is_repaired: bool
) -> None:
    with killed("POST", "/nodes/pve3/qemu/102/status/shutdown"):
        homelab()
    if is_repaired:
        lab.clear_faults()
        lab.shell("pve3", "qm stop 102; qm start 102")
        lab.wait_until(lambda: AGENT in ready_members(lab))

    run = homelab()

    assert (run.exit_code, member(lab, AGENT), ready_members(lab)) == (0, broken[0], ALL_MEMBERS), run.text
    assert (disks(lab)["scsi0"] == broken[1]) == is_repaired


def test_legacy_script_vm_without_ssh_access_stays_the_same_member(lab: Lab, homelab: Homelab) -> None:
    """It has neither notes nor a guest agent, so that its address and its host key are unknown."""
    lab.reset("healthy", disks=1)
    with_photo(lab, AGENT)
    before = member(lab, AGENT)
    lab.shell("pve3", "qm stop 102; qm set 102 --delete tags,description,agent --scsihw virtio-scsi-pci")

    run = homelab()

    assert (run.exit_code, "will be copied from its old disk" in run.err) == (0, True), run.text
    assert (member(lab, AGENT), ready_members(lab)) == (before, ALL_MEMBERS)
    assert "iothread" not in vm_on(lab, "pve3")[1]["config"]["scsi20"], "Proxmox would warn of it at each start"


def test_suggested_command_recovers_the_only_server_of_a_previously_unseen_cluster(lab: Lab, homelab: Homelab) -> None:
    lab.reset("self-founded", servers=1, disks=1)
    with_photo(lab, SERVER)
    before, members = member(lab, SERVER), ready_members(lab)
    break_system(lab, SERVER)

    first, run = homelab(), homelab("--replace", SERVER)

    assert (first.exit_code, f"rebuild {SERVER}" in first.err) == (3, True), first.text
    assert (run.exit_code, member(lab, SERVER), ready_members(lab)) == (0, before, members), run.text

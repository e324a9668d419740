"""How `homelab destroy` decides which VMs it owns, and whether the k3s cluster is destroyed with them."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from homelab.cli.commands.schedule import crontab, systemd
from homelab.cli.commands.schedule.command_line import ScheduledCommand
from homelab.errors import Problem
from homelab.model import Guard, K3sFacts, KnownServer, TaskRow, VmConfig
from homelab.operations.destroy import messages, plan
from homelab.planning.specification.vm_spec import DESCRIPTION
from unit.builders import STOPPED, agent_node, k3s_node, vm

NAMES = {"k3s-vm-pve1"}
KEY = "homelab: SSH host key of"
MADE_AT = 1_760_000_000
OLD_DISK = "homelab: old system disk local-zfs:vm-107-disk-1 (16G), replaced 2026-01-01T00:00:00Z"


@pytest.mark.parametrize(
    ("values", "is_ours"),
    [
        ({"name": "K3s-VM-pve1", "tags": "homelab;homelab-server", "description": DESCRIPTION}, True),
        ({"name": "k3s-vm-pve1", "tags": "web", "description": DESCRIPTION}, False),
        ({"name": "k3s-vm-pve1", "tags": "homelab", "description": "my NAS"}, False),
        ({"name": "web", "tags": "homelab"}, False),
        (
            {"name": "renamed", "tags": "homelab", "description": f"{DESCRIPTION}\n\n{KEY} uuid-1: ssh-ed25519 AAAA"},
            True,
        ),
        (
            {"name": "clone", "tags": "homelab", "description": f"{DESCRIPTION}\n\n{KEY} uuid-2: ssh-ed25519 AAAA"},
            False,
        ),
        ({"name": "homelab-start-test", "tags": "homelab-unfinished"}, True),
        (
            {
                "name": "renamed",
                "tags": "homelab",
                "description": f"{DESCRIPTION}\n\nhomelab: SSH host key not seen yet",
            },
            True,
        ),
    ],
    ids=[
        "named",
        "untagged",
        "not-said-to-be-made",
        "only-tagged",
        "renamed",
        "clone",
        "unfinished",
        "renamed-before-the-first-login",
    ],
)
def test_vm_is_owned_if_its_tag_and_notes_match_along_with_its_name_or_host_key(
    values: dict[str, str], is_ours: bool
) -> None:
    config = VmConfig({"smbios1": "uuid=uuid-1", **values})

    assert plan.is_created_by_homelab(config, NAMES) is is_ours


@pytest.mark.parametrize("is_in_env", [True, False])
def test_summary_warns_about_a_vm_that_is_not_in_env(is_in_env: bool) -> None:
    managed = plan.ManagedVm(vm({"description": DESCRIPTION}), is_in_env=is_in_env)

    warnings = [line for line in messages.warn_of_vms_without_block([managed]) if "not in .env" in line]

    assert len(warnings) == (0 if is_in_env else 1)


def data_disk_of(vmid: int) -> str:
    disk = f"local-zfs:vm-{vmid}-disk-1"
    return f"homelab: data disk {disk}, in use since 2026-01-01T00:00:00Z, generation none"


@pytest.mark.parametrize(
    ("notes", "tasks", "is_copy"),
    [
        ("", {"qmcreate": MADE_AT}, False),
        ("", {"qmrestore": MADE_AT + 9000}, True),
        ("", {"qmcreate": MADE_AT, "qmdestroy": MADE_AT + 8000, "qmrestore": MADE_AT + 9000}, False),
        ("", {"qmcreate": MADE_AT - 9000, "qmrestore": MADE_AT + 9000}, True),
        ("", {}, False),
        (data_disk_of(107), {"qmrestore": MADE_AT + 9000}, False),
        (data_disk_of(102), {}, True),
    ],
    ids=[
        *("made", "restored", "restored-in-its-place", "vmid-used-before", "long-ago"),
        *("own-data-disk", "data-disk-of-another-vm"),
    ],
)
def test_copy_is_known_by_the_disk_in_its_notes_or_by_its_tasks(
    notes: str, tasks: dict[str, int], is_copy: bool
) -> None:
    found = [TaskRow("UPID:", kind, "107", "root@pam", at, at + 9, "OK") for kind, at in tasks.items()]

    one = vm({"description": notes, "meta": f"ctime={MADE_AT}"})
    assert plan.is_restored_copy(one, found) is is_copy
    assert plan.is_restored_copy(one, found, has_twin=True) is (is_copy or not (notes or tasks))


def test_vm_that_boots_from_a_disk_of_its_owner_stays() -> None:
    (reason,) = plan.config_guards(vm({"scsi1": "local-zfs:vm-107-disk-5", "boot": "order=scsi1;scsi0"}))

    assert "it boots from scsi1" in reason.sentence
    assert plan.config_guards(vm()) == ()


def test_newest_backup_is_found_on_any_storage() -> None:
    names = [
        "local:backup/vzdump-qemu-100-2026_11_30-03_00_00.vma.zst",
        "pbs:backup/vm/100/2026-12-01T04:30:05Z",
        "local:backup/my-notes.txt",
    ]

    assert plan.describe_newest_backup(names) == "2026-12-01 04:30 on pbs"
    assert plan.describe_newest_backup(names[2:]) == ""


@pytest.mark.parametrize(
    ("line", "is_ours"),
    [
        ("*/30 * * * * /bin/homelab --env /home/me/.env --cron # homelab schedule", True),
        (r"*/30 * * * * /bin/homelab --env '/home/me/100'\%' mine/.env' --cron # homelab schedule", False),
        ("ExecStart=/bin/homelab --env /home/me/.env.other --cron", False),
        ("@hourly homelab --env ~/.env --cron", True),
        ("@hourly cd homelab; homelab --cron", True),
        ("@hourly echo it's; homelab --cron", True),
    ],
    ids=["cron", "other-file", "longer-name", "home", "default", "unclear"],
)
def test_schedule_belongs_to_this_env_unless_it_names_another(
    line: str, is_ours: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("HOME", "/home/me")
    entry = systemd.parse_entry("homelab", line) if line.startswith("ExecStart=") else crontab.parse_entry(line)
    assert entry.may_read(Path("/home/me/.env")) is is_ours


def test_schedule_is_found_by_a_path_with_a_percent_sign() -> None:
    env_file = Path("/home/me/100% mine/.env")
    call = ScheduledCommand(("/bin/homelab", "--env", str(env_file), "--cron"), {})

    assert crontab.parse_entry(crontab.format_line(call, "@hourly")).reads(env_file)
    assert systemd.parse_entry("homelab", systemd.render_service(call)).reads(env_file)


# --- the cluster ------------------------------------------------------------------------------------------------------


ONE, TWO = k3s_node("one", system_uuid="1"), k3s_node("two", system_uuid="2")
DOWN = k3s_node("two", system_uuid="2", is_ready=False)
PI = agent_node("pi4", system_uuid="9")
SILENT = K3sFacts(is_wanted=True, problem=Problem("k3s cannot be asked", "no route", "switch it on"))
UNKNOWN = K3sFacts(is_wanted=False)


def cluster(*nodes: object) -> K3sFacts:
    return K3sFacts(is_wanted=True, nodes=nodes)  # type: ignore[arg-type]


@pytest.mark.parametrize(
    ("facts", "going", "silent", "is_whole_cluster", "obstacle"),
    [
        (cluster(ONE, TWO), "12", (), True, ""),
        (cluster(ONE, TWO), "1", (), False, ""),
        (cluster(ONE, DOWN), "1", (), False, "\n  kubectl delete node two"),
        (cluster(ONE, PI), "1", (), False, "\n  kubectl delete node pi4"),
        (cluster(ONE, TWO), "1", ("two",), True, ""),
        (SILENT, "12", (), False, "switch it on\nIf the servers are permanently lost"),
        (UNKNOWN, "12", (), False, "Set K3S_EXISTING_NODE_IP to a server of that cluster"),
    ],
    ids=[
        *("all-go", "server-stays", "server-that-stays-is-down", "agent-elsewhere", "node-of-a-vm-is-off"),
        *("silent", "not-configured"),
    ],
)
def test_cluster_is_destroyed_only_if_all_its_members_are_deleted(
    facts: K3sFacts, going: str, silent: tuple[str, ...], is_whole_cluster: bool, obstacle: str
) -> None:
    found = plan.plan_cluster_removal(facts, list(going), silent)

    assert found.is_whole_cluster is is_whole_cluster
    assert obstacle in found.obstacle.cure if obstacle and found.obstacle else not (obstacle or found.obstacle)


def test_partly_destroyed_cluster_need_not_respond() -> None:
    assert plan.plan_cluster_removal(SILENT, ["1"], is_resumed=True).is_whole_cluster


@pytest.mark.parametrize(
    ("voters", "going", "told"),
    [
        (3, "1", "2 voting servers instead of 3, and will stop if one of them fails"),
        (3, "12", "1 voting server instead of 3, and will stop if one of them fails"),
        (5, "12", "3 voting servers instead of 5, and will survive the failure of 1 instead of 2"),
        (4, "1", ""),
        (2, "1", ""),
    ],
)
def test_warns_if_the_cluster_can_lose_fewer_servers_than_before(voters: int, going: str, told: str) -> None:
    facts = cluster(*(k3s_node(f"n{number}", system_uuid=str(number)) for number in range(1, voters + 1)))

    assert told in plan.describe_lost_tolerance(facts, going)
    assert bool(told) is bool(plan.describe_lost_tolerance(facts, going))


def test_only_members_are_kept_for_the_cluster_and_agents_are_deleted_first() -> None:
    facts = cluster(ONE, PI)
    server, agent, other = (
        plan.ManagedVm(vm({"smbios1": f"uuid={uuid}", "name": name, "tags": "homelab"}))
        for uuid, name in (("1", "a"), ("9", "b"), ("7", "c"))
    )
    found = plan.plan_cluster_removal(cluster(ONE, PI), ["1"])

    assert plan.apply_cluster_blocker(server, found, facts).reasons
    assert not plan.apply_cluster_blocker(other, found, facts).reasons
    assert plan.sort_for_deletion([server, agent, other], facts) == [agent, other, server]


@pytest.mark.parametrize(("notes", "is_kept"), [("my NAS", True), (DESCRIPTION, False)])
def test_vm_with_an_unfinished_rebuild_is_kept_unless_homelab_created_it(notes: str, is_kept: bool) -> None:
    found = vm({"tags": "homelab;homelab-unfinished", "description": f"{notes}\n\n{OLD_DISK}"})

    reasons = [guard.sentence for guard in plan.config_guards(found)]

    assert reasons == (["someone else may have created it, and its rebuild is unfinished"] if is_kept else [])


@pytest.mark.parametrize(
    "values",
    [
        pytest.param({"description": f"my NAS\n\n{OLD_DISK}"}, id="rebuild-is-finished"),
        pytest.param({"tags": "homelab-unfinished", "scsi0": "", "boot": ""}, id="creation-ended-before-the-disk"),
    ],
)
def test_config_gives_no_reason_to_keep_the_vm(values: dict[str, str]) -> None:
    assert plan.config_guards(vm(values)) == ()


def test_silent_cluster_suggests_starting_only_its_own_servers_that_are_off() -> None:
    vms = [
        vm({"smbios1": "uuid=1"}, vmid=101, **STOPPED),
        vm({"smbios1": "uuid=2"}, vmid=102),
        vm({"smbios1": "uuid=9"}, vmid=109, **STOPPED),
    ]
    start_cure = plan.server_start_cure(vms, [KnownServer("one", "1", ()), KnownServer("two", "2", ())])

    obstacle = plan.plan_cluster_removal(SILENT, ["1", "2"], start_cure=start_cure).obstacle

    assert obstacle
    assert re.findall(r"qm start (\d+)", obstacle.cure) == ["101"]


def test_member_with_a_guard_of_its_own_keeps_that_reason() -> None:
    protected = plan.ManagedVm(vm({"tags": "homelab-server"}), (Guard("it is protected", ""),))

    assert plan.apply_cluster_blocker(protected, plan.plan_cluster_removal(SILENT, []), SILENT) == protected


def test_server_that_is_kept_still_counts_for_those_that_leave_after_it() -> None:
    protected = plan.ManagedVm(vm({"smbios1": "uuid=1"}), (Guard("it is protected", ""),))
    other = plan.ManagedVm(vm({"smbios1": "uuid=2"}))

    assert list(plan.apply_quorum_guards([protected, other], cluster(ONE, TWO))) == [protected, other]

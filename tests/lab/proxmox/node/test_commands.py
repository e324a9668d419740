"""A node's commands beyond the recorded cases: arguments, passwords, keys, output formats and errors."""

from __future__ import annotations

import pytest

from pvelab.network.machines import Account
from pvelab.shell.command_line import run
from replay.stage import Stage


def _vm(stage: Stage, options: str = "") -> None:
    assert stage.line(f"qm create 100 --name vm100 --memory 64 --scsi0 local:1 {options}").exit_code == 0


@pytest.mark.parametrize("option", ["--onboot", "--onboot 1", "--onboot=yes", "-onboot on"])
def test_boolean_option_may_be_given_in_words_or_alone(stage: Stage, option: str) -> None:
    _vm(stage, option)
    assert "onboot: 1\n" in stage.line("qm config 100").out


@pytest.mark.parametrize(
    ("words", "complaint"),
    [
        ("--onboot maybe", "400 unable to parse boolean option"),
        ("--memory", "Option memory requires an argument"),
        ("--scsi31 local:1", "Unknown option: scsi31"),
        ("101", "400 too many arguments"),
    ],
)
def test_invalid_arguments_are_refused_with_the_usage(stage: Stage, words: str, complaint: str) -> None:
    ran = stage.line(f"qm create 100 {words}")
    assert ran.exit_code == 255
    assert ran.err.startswith(complaint)
    assert ran.err.endswith("qm create <vmid> [OPTIONS]\n")


def test_password_comes_from_the_input_and_is_not_shown(stage: Stage) -> None:
    _vm(stage)
    ran = stage.line("printf 'secret\\nsecret\\n' | qm set 100 --cipassword")
    assert (ran.exit_code, ran.out) == (0, "update VM 100: -cipassword <hidden>\n")
    assert stage.look(lambda world: world.vms[100].config["cipassword"])
    assert "secret" not in stage.line("qm config 100").out


def test_passwords_that_differ_are_refused(stage: Stage) -> None:
    _vm(stage)
    ran = stage.line("printf 'one\\ntwo\\n' | qm set 100 --cipassword")
    assert (ran.exit_code, ran.err) == (255, "passwords do not match\n")


def test_description_is_shown_on_one_line(stage: Stage) -> None:
    _vm(stage, "--description 'first: line\nsecond'")
    assert "description: first%3A line%0Asecond\n" in stage.line("qm config 100").out


def test_command_waits_for_its_task_in_emulator_time(stage: Stage) -> None:
    _vm(stage)
    before = stage.look(lambda world: world.clock.now())
    assert stage.line("qm start 100 && qm status 100").out.endswith("status: running\n")
    assert stage.look(lambda world: world.clock.now()) - before >= 1
    assert stage.look(lambda world: [task.type for task in world.tasks.values()])[-1] == "qmstart"


def test_suspended_vm_is_paused_for_qm_and_running_for_the_api(stage: Stage) -> None:
    _vm(stage)
    shown = stage.line("qm start 100; qm suspend 100; qm status 100; qm list")
    assert shown.out.startswith("status: paused\n")
    assert " running " in shown.out.splitlines()[-1]


@pytest.mark.parametrize(
    ("line", "complaint"),
    [
        ("qm terminal 100", "ERROR: unknown command 'qm terminal'\n"),
        ("qm help", "ERROR: unknown command 'qm help'\n"),
        ("pvesm scan nfs 192.0.2.9", "ERROR: unknown command 'pvesm scan'\n"),
        ("pveum passwd svc@pve", "ERROR: unknown command 'pveum passwd'\n"),
        ("pvesh ls /nodes", "ERROR: unknown command 'pvesh ls'\n"),
    ],
)
def test_command_that_the_emulator_does_not_have_is_refused_by_name(stage: Stage, line: str, complaint: str) -> None:
    ran = stage.line(line)
    assert (ran.exit_code, ran.out, ran.err) == (255, "", complaint)


def test_deletion_of_what_is_not_set_is_a_warning(stage: Stage) -> None:
    _vm(stage)
    ran = stage.line("qm set 100 --delete net3")
    assert (ran.exit_code, ran.out) == (0, "update VM 100: -delete net3\n")
    assert ran.err == "cannot delete 'net3' - not set in current configuration!\n"


@pytest.mark.parametrize(
    ("option", "what"), [("scsi0", "drive 'scsi0'"), ("unused0", "unused disk 'local:100/vm-100-disk-1.raw'")]
)
def test_protected_disks_are_not_removed(stage: Stage, option: str, what: str) -> None:
    _vm(stage)
    stage.line("qm set 100 --scsi1 local:1; qm set 100 --delete scsi1; qm set 100 --protection 1")
    assert stage.line(f"qm set 100 --delete {option}").err == f"can't remove {what} - protection mode enabled\n"


def test_tools_require_root(stage: Stage) -> None:
    def add(node_accounts: dict[str, Account]) -> None:
        key = node_accounts["root"].authorized_keys
        node_accounts["admin"] = Account("admin", 1000, "/tmp", list(key), sudo=True)

    stage.look(lambda world: add(world.nodes["pve1"].accounts))
    for tool in ("qm list", "pvesm status", "pvesh get /version"):
        result = stage.run(_as_admin(stage, f"{tool}; sudo -n {tool}"))
        assert result == (0, b"please run as root\n")


async def _as_admin(stage: Stage, line: str) -> tuple[int, bytes]:
    result = await run(stage.world.nodes["pve1"], "admin", line)
    return result.exit_code, result.err


@pytest.mark.parametrize(
    ("form", "expected"),
    [
        ("json", '{"release":"9.2","repoid":"14a22df3","version":"9.2.11"}\n'),
        ("json-pretty", '{\n   "release" : "9.2",\n   "repoid" : "14a22df3",\n   "version" : "9.2.11"\n}\n'),
    ],
)
def test_pvesh_prints_in_the_format_asked_for(stage: Stage, form: str, expected: str) -> None:
    assert stage.line(f"pvesh get /version --output-format {form}").out == expected

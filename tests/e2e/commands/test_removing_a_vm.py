"""A VM can be removed before or after its block."""

import pytest
from dotenv import dotenv_values

from support.scenarios.world import voters
from support.terminal import terminal

SECOND = "k3s-vm-pve2"


@pytest.fixture(autouse=True)
def three_servers(lab):
    lab.reset("self-founded", servers=3)


def test_vm_whose_block_was_removed_is_listed_and_can_be_deleted_by_name(lab, homelab):
    without_block = {key: None for key in lab.env if key.endswith("_2")}
    lab.fault("pod-on", node=SECOND, kind="local-path", pod="photos")

    for command in ("status", "plan"):
        run = homelab(command, **without_block)
        assert run.exit_code == 0, run.text
        assert f"delete-vm {SECOND}" in run.text
        assert "init --adopt" in run.text
    assert "NODE_2" not in homelab("doctor", **without_block).text
    assert homelab("delete-vm", SECOND, "--yes", **without_block).exit_code == 1

    run = homelab("delete-vm", SECOND, "--yes", "--allow-data-loss", SECOND, **without_block)

    assert run.exit_code == 0, run.text
    assert sorted(lab.snapshot()["vms"]) == [100, 102]
    assert voters(lab) == ["k3s-vm-pve1", "k3s-vm-pve3"]


@pytest.mark.parametrize(
    ("typed", "options", "is_disabled"),
    [(f"{SECOND}\n\n", (), True), (f"{SECOND}\nn\n", (), False), ("y\n", ("--yes",), False)],
    ids=["accepted", "declined", "yes"],
)
def test_block_of_a_deleted_vm_is_disabled_only_if_the_user_agrees(homelab, typed, options, is_disabled):
    run = homelab.at_terminal(typed, "delete-vm", SECOND, *options)

    assert run.exit_code == 0, run.text
    assert "This leaves 2 servers, so the cluster stops if either fails." in run.out
    assert ("NODE_ENABLED_2=0" in (homelab.home / "lab.env").read_text()) == is_disabled


@pytest.mark.parametrize("is_exported", [False, True], ids=["in-the-file", "in-the-environment"])
def test_question_about_the_block_also_takes_the_server_out_of_the_list(lab, homelab, is_exported):
    first, deleted, third = lab.k3s_servers.values()
    listed = f"{first},{deleted},{third}"
    file = lab.write_env(homelab.home / "own.env", K3S_EXISTING_NODE_IP=listed)
    environment = {"K3S_EXISTING_NODE_IP": listed} if is_exported else {}

    with pytest.MonkeyPatch.context() as patch, terminal(f"{SECOND}\n\n", patch):
        run = homelab.with_file(file, environment, "delete-vm", SECOND)

    assert run.exit_code == 0, run.text
    values = dotenv_values(file)
    assert values["NODE_ENABLED_2"] == "0"
    assert values["K3S_EXISTING_NODE_IP"] == (listed if is_exported else f"{first},{third}")
    assert ("To stop trying the former server" in run.text) is is_exported

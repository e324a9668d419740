"""A setup whose `.env` has lost the line of its k3s cluster."""

import re

from support.scenarios.world import ready_members, uuids

LINE = "K3S_EXISTING_NODE_IP"


def test_missing_cluster_setting_is_suggested_by_every_command_and_restores_access(lab, homelab):
    lab.reset("self-founded")
    assert homelab().exit_code == 0
    there = uuids(lab)

    told = {
        words: homelab(*words.split(), **{LINE: None}).text for words in ("", "plan", "status", "doctor", "kubeconfig")
    }

    lines = {words: re.findall(rf"{LINE}=(\S+)$", text, re.MULTILINE) for words, text in told.items()}
    servers = ",".join(lab.k3s_servers.values())
    assert lines == {words: [servers] for words in told}
    assert [words for words, text in told.items() if f"{LINE} not set, skipping k3s join" not in text] == ["kubeconfig"]
    assert "create-cluster" not in "".join(told.values())
    back = homelab(**{LINE: lines[""][0]})
    assert (back.exit_code, uuids(lab)) == (0, there)
    assert ready_members(lab) == {"k3s-vm-pve1", "k3s-vm-pve2", "k3s-vm-pve3"}


def test_second_cluster_is_not_created_and_uninstalling_k3s_is_not_suggested(lab, homelab):
    """This also holds on a machine without stored state."""
    lab.reset("self-founded")

    run = homelab("create-cluster", **{LINE: None})

    assert run.exit_code == 1, run.text
    assert "k3s-uninstall" not in run.text

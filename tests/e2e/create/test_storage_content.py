"""One suggested command adds the missing content types to a storage, for all nodes that share it."""

import json
import re

import pytest

from support.scenarios.world import NO_JOIN, ONLY_PVE3, nodes_with_running_vm


def commands_in(run):
    """All storage commands that doctor proposes."""
    return {found for one in json.loads(run.out)["findings"] for found in re.findall(r"pvesm set .+", one["cure"])}


@pytest.mark.parametrize("content", ["vztmpl,backup", "images", "none"])
def test_one_suggested_command_adds_all_missing_content_types(homelab, lab, via, content):
    """`local` is where images go."""
    lab.shell("pve1", f"pvesm set local --content {content}")
    looked = homelab("doctor", "--json", "--via", via, **NO_JOIN)

    (command,) = commands_in(looked)
    lab.shell("pve1", command)

    assert homelab("doctor", "--via", via, **NO_JOIN).exit_code == 0
    assert homelab("--via", via, **ONLY_PVE3, **NO_JOIN).exit_code == 0
    assert nodes_with_running_vm(lab) == ["pve3"]


def test_default_storage_needs_no_change(homelab, lab, via):
    lab.shell("pve1", "pvesm set local --content iso,vztmpl,backup")

    looked = homelab("doctor", "--json", "--via", via, **NO_JOIN)

    assert (looked.exit_code, commands_in(looked)) == (0, set())


def test_storage_that_is_disabled_is_never_proposed(homelab, lab, via):
    lab.shell(
        "pve1", "pvesm add dir archive --path /srv/archive --content images,import && pvesm set archive --disable 1"
    )
    lab.shell("pve1", "pvesm set local --content vztmpl")

    looked = homelab("doctor", "--json", "--via", via, **NO_JOIN)

    assert "archive" not in looked.text
    assert commands_in(looked) == {"pvesm set local --content import,vztmpl"}


def test_storage_of_the_configuration_that_is_disabled_is_named_as_such(homelab, lab, via):
    lab.shell("pve2", "pvesm set local-zfs --disable 1")

    run = homelab("doctor", "--via", via, **NO_JOIN)

    assert "pve2  error    storage local-zfs is disabled" in run.out
    assert "pvesm set local-zfs --disable 0\n" in run.out


def test_no_storage_is_proposed_if_none_accepts_disks(homelab, lab):
    lab.shell("pve1", "pvesm set local --content vztmpl,import,iso")

    run = homelab("doctor", IMG_STORAGE_3="tank", **NO_JOIN)

    assert "storage tank does not exist: the storages on this host are: local" in run.out
    assert "none" not in run.out

"""Reads over SSH use a preloaded pvesh, and still work on a node where it cannot be started."""

import pytest


@pytest.mark.parametrize("has_perl", [True, False])
def test_run_over_ssh_works_with_and_without_preloading(lab, homelab, has_perl):
    lab.reset("healthy")
    if not has_perl:
        lab.look(lambda world: world.nodes["pve2"].commands.pop("perl"))

    run = homelab("--via", "ssh", "--verbose")

    assert run.exit_code == 0, run.text
    assert ("pvesh cannot be preloaded" in run.text) != has_perl

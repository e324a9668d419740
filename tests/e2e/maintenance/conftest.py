"""Fixtures for the scenarios in this directory."""

import pytest

from support.scenarios.other_sizes import lab_with_nodes


@pytest.fixture(scope="module")
def one_node(shared_clock, processes, tmp_path_factory):  # noqa: ARG001 - `processes` must exist before an emulator
    """An emulator with a single Proxmox host."""
    with lab_with_nodes(1, tmp_path_factory.mktemp("one_node"), shared_clock) as lab:
        yield lab

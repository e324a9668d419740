"""Whether the VMs of one Proxmox host fit on it together."""

from __future__ import annotations

import pytest

from homelab.errors import Problem
from homelab.model import GIB
from homelab.vm_manager.preflight.capacity import (
    DiskDemand,
    MemoryDemand,
    MemorySupply,
    divide_memory,
    find_overcommitment,
    find_storage_shortage,
)
from unit.builders import HOST, STORAGE, node_config

EMPTY_HOST = MemorySupply(HOST, reserve_mib=2048, managed_mib=0, committed_mib=0)
"""28 GiB are available."""


def fixed(number: int, gib: int, current_gib: int = 0) -> MemoryDemand:
    return MemoryDemand(node_config(number, memory_mib=gib * 1024), gib * 1024, current_gib * 1024)


def by_ratio(number: int, gib: int) -> MemoryDemand:
    return MemoryDemand(node_config(number), gib * 1024)


@pytest.mark.parametrize(
    ("demands", "supply", "gib"),
    [
        ([fixed(1, 14), fixed(2, 14)], EMPTY_HOST, [14, 14]),
        ([by_ratio(1, 8), by_ratio(2, 8)], EMPTY_HOST, [8, 8]),
        ([by_ratio(1, 16), by_ratio(2, 16)], EMPTY_HOST, [14, 14]),
        ([fixed(1, 20), by_ratio(2, 16)], EMPTY_HOST, [20, 8]),
        ([by_ratio(1, 8), by_ratio(2, 8)], EMPTY_HOST._replace(committed_mib=20 * 1024), [5, 5]),
        ([fixed(1, 20, current_gib=20)], EMPTY_HOST._replace(managed_mib=40 * 1024), [20]),
    ],
)
def test_only_vms_that_are_sized_by_a_ratio_shrink_to_fit(demands, supply, gib) -> None:
    assert divide_memory(demands, supply) == {number: size * 1024 for number, size in enumerate(gib, start=1)}


@pytest.mark.parametrize(
    ("demands", "managed_gib"),
    [([fixed(1, 14), fixed(2, 15)], 0), ([fixed(1, 27), by_ratio(2, 8)], 0), ([fixed(1, 11)], 20)],
    ids=["fixed", "no-minimum-left", "idle-siblings"],
)
def test_vms_that_do_not_fit_into_memory_together_are_refused(demands, managed_gib) -> None:
    problem = divide_memory(demands, EMPTY_HOST._replace(managed_mib=managed_gib * 1024))

    assert isinstance(problem, Problem)
    assert all(demand.vm.key("VM_MEMORY") in problem.cure for demand in demands)


@pytest.mark.parametrize(
    ("needed_gib", "maximum_gib", "is_refused", "is_warned"),
    [(200, 200, False, False), (201, 201, True, True), (4, 201, False, True)],
)
def test_disks_are_summed_on_their_storage(needed_gib, maximum_gib, is_refused, is_warned) -> None:
    demands = [DiskDemand(node_config(number), STORAGE, needed_gib * GIB, maximum_gib * GIB) for number in (1, 2)]

    assert (find_storage_shortage(demands) is not None) is is_refused
    assert (find_overcommitment(demands) is not None) is is_warned

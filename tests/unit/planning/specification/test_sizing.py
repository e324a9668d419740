"""Converting ratios of a host to cores and MiB, and rejecting sizes that do not fit."""

from __future__ import annotations

from fractions import Fraction
from functools import partial
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from homelab.errors import NodeFailed
from homelab.model import GIB
from homelab.planning.specification.vm_spec import compute_cores, compute_memory_mib
from support.changes import replace
from unit.builders import HOST, node_config


@pytest.mark.parametrize(
    ("threads", "ratio", "granted"),
    [(8, 0.5, 4), (3, 0.5, 1), (4, 0.1, 1), (10, 1.0, 10), (100, 0.29, 29), (50, 0.58, 29)],
)
def test_cores_are_the_ratio_of_the_threads_rounded_down_but_at_least_one(
    threads: int, ratio: float, granted: int
) -> None:
    assert compute_cores(node_config(cpu_ratio=ratio), replace(HOST, threads=threads)) == granted


@settings(max_examples=100)
@given(st.integers(1, 512), st.integers(1, 1000))
def test_cores_are_exact_for_every_ratio_that_a_user_writes(threads: int, thousandths: int) -> None:
    granted = compute_cores(node_config(cpu_ratio=thousandths / 1000), replace(HOST, threads=threads))

    assert granted == max(1, Fraction(threads * thousandths, 1000).__floor__())


def test_a_number_of_cores_wins_over_the_ratio() -> None:
    assert compute_cores(node_config(cores=6, cpu_ratio=0.1), HOST) == 6


def test_more_cores_than_the_host_has_threads_are_refused() -> None:
    with pytest.raises(NodeFailed) as refusal:
        compute_cores(node_config(2, cores=16), HOST)

    assert "8 threads" in refusal.value.why
    assert "VM_CORES_2" in refusal.value.cure


def granted(free_gib: float, *, reclaimed_gib: int = 0, **changes: Any) -> int:
    host = replace(HOST, memory_free_bytes=int(free_gib * GIB))
    return compute_memory_mib(node_config(2, **changes), host, reserve_mib=2048, reclaimed_bytes=reclaimed_gib * GIB)


def test_memory_is_the_ratio_of_the_total() -> None:
    assert granted(30) == 16 * 1024


def test_memory_is_never_more_than_is_free_less_the_reserve() -> None:
    assert granted(10) == 8 * 1024


def test_memory_of_the_vm_being_rebuilt_counts_as_free() -> None:
    assert granted(10, reclaimed_gib=4) == 12 * 1024


def test_two_gib_are_enough() -> None:
    assert granted(4) == 2048


@pytest.mark.parametrize("free_gib", [3.875, 2, 1])
def test_less_than_two_gib_are_refused_with_the_numbers(free_gib: float) -> None:
    with pytest.raises(NodeFailed) as refusal:
        granted(free_gib)

    assert "MEMORY_RATIO_2=0.5 of 32 GiB is 16 GiB, and a VM needs 2 GiB" in refusal.value.why
    assert f"{free_gib} GiB free, minus 2 GiB reserved for the host" in refusal.value.why
    assert refusal.value.cure.startswith("Free memory on pve2: ")
    assert "VM_MEMORY_2" not in refusal.value.cure  # no size would fit


@pytest.mark.parametrize(
    ("free_gib", "promised_gib", "keys", "advice", "suggested_gib"),
    [
        (10, 32, {}, "VM_MEMORY_2 to a size such as 4G.", 4),
        (5.5, 32, {}, "VM_MEMORY_2 to a size such as 3G.", 3),
        (4, 0, {"memory_ratio": 0.05}, "VM_MEMORY_2 to a size such as 2G.", 2),
        (12.5, 0, {"memory_mib": 16384}, "VM_MEMORY_2 to 10G or less.", 10),
    ],
)
def test_suggested_size_fits(
    free_gib: float, promised_gib: int, keys: dict[str, Any], advice: str, suggested_gib: int
) -> None:
    host = replace(HOST, memory_free_bytes=int(free_gib * GIB))
    compute = partial(compute_memory_mib, host=host, reserve_mib=2048, promised_bytes=promised_gib * GIB)

    with pytest.raises(NodeFailed) as refusal:
        compute(node_config(2, **keys))

    assert advice in refusal.value.cure
    assert compute(node_config(2, memory_mib=suggested_gib * 1024)) == suggested_gib * 1024


def test_a_ratio_that_comes_to_less_than_two_gib_is_refused_on_a_host_with_room() -> None:
    with pytest.raises(NodeFailed) as refusal:
        granted(30, memory_ratio=0.05)

    assert refusal.value.what == "pve2: MEMORY_RATIO_2 is too small"
    assert refusal.value.why == "MEMORY_RATIO_2=0.05 of 32 GiB is 1.6 GiB, less than the 2 GiB that a VM needs"
    assert refusal.value.cure == "Set MEMORY_RATIO_2 to 0.07 or more, or set VM_MEMORY_2 to a size such as 4G."
    assert granted(30, memory_ratio=0.07) >= 2048


def test_an_amount_of_memory_wins_over_the_ratio_even_below_two_gib() -> None:
    assert granted(30, memory_mib=1024) == 1024


def test_explicit_memory_may_use_what_other_guests_leave_unused() -> None:
    host = replace(HOST, memory_total_bytes=16 * GIB, memory_free_bytes=10 * GIB)

    assert compute_memory_mib(node_config(2, memory_mib=4096), host, reserve_mib=2048, promised_bytes=16 * GIB) == 4096
    with pytest.raises(NodeFailed):
        compute_memory_mib(node_config(2), host, reserve_mib=2048, promised_bytes=16 * GIB)


@pytest.mark.parametrize("free_gib", [5, 1])
def test_explicit_memory_that_is_not_free_is_refused_not_reduced(free_gib: int) -> None:
    with pytest.raises(NodeFailed) as refusal:
        granted(free_gib, memory_mib=4096)

    assert "VM_MEMORY_2 requests 4 GiB" in refusal.value.why

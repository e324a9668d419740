"""Ordinary slips with `.env` get an answer that names their cause."""

import pytest

from support.env_files import load_lines


@pytest.mark.parametrize(
    ("line", "cure"),
    [
        ("VM_MEMORY_2=12", "Did you mean VM_MEMORY_2=12G?"),
        ("VM_DISK_SIZE_2=200", "Did you mean VM_DISK_SIZE_2=200G?"),
        ("VM_MEMORY_2=256", "Set VM_MEMORY_2 to a size"),
        ("VM_MEMORY_2=12M", "Set VM_MEMORY_2 to a size"),
        ("VM_MEMORY_2=0", "Set VM_MEMORY_2 to a size"),
        ("VM_DISK_SIZE_2=2", "Set VM_DISK_SIZE_2 to a size"),
        ("VM_DISK_SIZE_2=200000", "Set VM_DISK_SIZE_2 to a size"),
    ],
)
def test_size_without_a_unit_gets_a_suggestion_if_gib_is_plausible(tmp_path, line, cure):
    (block,) = load_lines(tmp_path, f"NODE_2=pve2\nSTORAGE_2=local\n{line}").dropped

    assert block.problems[0].cure.startswith(cure)

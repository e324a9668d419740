"""Ordinary slips with `.env` get an answer that names their cause."""

import pytest

from homelab.config.loader import load_with_edits
from homelab.model.settings import Via
from homelab.report import Report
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


@pytest.mark.parametrize(
    ("line", "environment", "keys"),
    [
        ("VM_MEMORY_1=12G", {"VM_MEMORY_1": "16G"}, ("VM_MEMORY_1",)),
        ("VM_MEMORY_1=12G", {"VM_MEMORY_1": ""}, ("VM_MEMORY_1",)),
        ("VM_MEMORY_1=12G", {"VM_MEMORY_1": "12G\r"}, ()),
        ("", {"VM_MEMORY_1": "16G"}, ()),
        ("VM_MEMORY_1=${VM_MEMORY_1:-12G}", {"VM_MEMORY_1": "16G"}, ()),
        ("BACKUP_DIR=~/backups", {"HOME": "/home/me", "BACKUP_DIR": "/home/me/backups"}, ()),
        ("EDITOR=vi", {"EDITOR": "nano"}, ()),
    ],
)
def test_key_counts_as_overridden_only_if_its_exported_value_differs(tmp_path, line, environment, keys):
    assert load_lines(tmp_path, line, **environment).overridden_keys == keys


def test_planned_edit_is_not_taken_for_an_exported_value(tmp_path):
    file = load_lines(tmp_path, "").file

    assert load_with_edits(file, Via.AUTO, {"STORAGE_1": "tank"}).overridden_keys == ()


@pytest.mark.parametrize(
    ("mode", "said"),
    [
        ({}, "Environment variables override these keys in .env: STORAGE_1, VM_MEMORY_1\n"),
        ({"is_cron": True}, ""),
        ({"is_quiet": True}, ""),
    ],
)
def test_overridden_keys_are_named_without_values_and_are_no_warning(tmp_path, capsys, mode, said):
    report = Report(**mode)

    report.note_overrides(load_lines(tmp_path, "VM_MEMORY_1=12G", VM_MEMORY_1="16G", STORAGE_1="tank"))

    assert (capsys.readouterr().err, report.warnings) == (said, ())

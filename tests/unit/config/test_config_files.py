"""The values of `.env` that name a file which this computer may not have."""

import pytest

from homelab.config import files, setup_scripts
from homelab.model.settings import ScriptSource


@pytest.mark.parametrize(
    ("value", "may_be_new", "is_missing"),
    [
        ("DIR/present", False, False),
        ("DIR/absent:DIR/present", False, False),
        ("DIR/absent", False, True),
        ("DIR/absent", True, False),
        ("DIR/absent/file", True, True),
        ("~anna/present", True, True),
    ],
)
def test_file_that_may_be_new_needs_only_its_directory(tmp_path, value, may_be_new, is_missing):
    (tmp_path / "present").touch()

    assert files.is_missing(value.replace("DIR", str(tmp_path)), may_be_new=may_be_new) is is_missing


def test_missing_setup_script_is_read_from_the_copy_in_a_backup(tmp_path):
    source = ScriptSource("VM_SETUP_SCRIPT", tmp_path / "missing.sh", backup_copy=b"#!/bin/sh\ndate\n")

    assert setup_scripts.read_script(source).content == b"#!/bin/sh\ndate\n"

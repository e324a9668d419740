"""homelab accepts every sample of `.env` in the manual."""

import re

import pytest

from homelab.config.loader import load
from homelab.model.settings import Via
from support.manual import PAGES

pytestmark = pytest.mark.quick

ONLY_ASSIGNMENTS = re.compile(r"^```(?:ini|bash)\n((?:[A-Z][A-Z0-9_]*=.*\n)+)```", re.MULTILINE)
SAMPLES = [sample for page in PAGES.values() for sample in ONLY_ASSIGNMENTS.findall(page)]
WHOLE_FILES = [sample for sample in SAMPLES if "K3S_EXISTING_NODE_IP=" in sample]
"""An owner writes these from nothing. The other samples are added to a file that exists."""
EXISTING_FILE = {
    "API_TOKEN": "root@pam!homelab=secret",
    **{f"NODE_{number}": f"pve{number}" for number in (1, 2, 3)},
    **{f"STORAGE_{number}": "local-lvm" for number in (1, 2, 3)},
}


def name_by_first_line(sample):
    return sample.partition("\n")[0]


@pytest.fixture
def list_complaints(tmp_path, monkeypatch):
    """Load a text as `.env`, beside the scripts that it names, and return all that homelab objects to."""
    monkeypatch.setenv("HOME", str(tmp_path))

    def run(text):
        for script in re.findall(r"=(\S+\.sh)$", text, re.MULTILINE):
            (tmp_path / script).write_text("#!/bin/sh\ntrue\n")
        file = tmp_path / ".env"
        file.touch(mode=0o600)
        file.write_text(text.replace("<secret>", "secret").replace("_N=", "_4="))

        config = load(file, Via.AUTO, {})
        return [*config.dropped, *config.warnings, *config.unusable, *config.notices]

    return run


@pytest.mark.parametrize("sample", WHOLE_FILES, ids=name_by_first_line)
def test_whole_file_is_accepted_as_it_is(list_complaints, sample):
    assert list_complaints(sample) == []


@pytest.mark.parametrize("sample", sorted(set(SAMPLES) - set(WHOLE_FILES)), ids=name_by_first_line)
def test_excerpt_is_accepted_in_a_file_for_three_hosts(list_complaints, sample):
    other_lines = [f"{key}={value}\n" for key, value in EXISTING_FILE.items() if f"{key}=" not in sample]

    assert list_complaints("".join(other_lines) + sample) == []


def test_manual_has_samples_of_both_kinds():
    assert 0 < len(WHOLE_FILES) < len(SAMPLES)

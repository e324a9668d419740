"""A host that was installed again has its old names and a new CA."""

import json

import pytest

from homelab import config
from homelab.context import opened
from homelab.model.settings import Via
from homelab.report import Report


@pytest.mark.parametrize("is_recovery", [True, False])
def test_only_a_recovery_gives_the_state_directory_to_the_new_ca(lab, shared_clock, tmp_path, monkeypatch, is_recovery):
    def open_state_dir(report):
        settings = config.load(lab.write_env(tmp_path / ".env"), Via.API)
        with opened(settings, Via.API, report, shared_clock) as context:
            return context.state_dir

    def store(**fields):
        file = state_dir / "cluster.json"
        file.write_text(json.dumps(json.loads(file.read_text()) | fields))

    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    state_dir = open_state_dir(Report())
    store(ca_key="0011", identity="00:11")

    assert open_state_dir(Report(is_recovery=is_recovery)) == state_dir
    store(nodes=["pve1"])  # the other hosts look new, so the CA decides
    assert (open_state_dir(Report()) == state_dir) is is_recovery

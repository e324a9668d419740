"""An update of Proxmox renews the certificate of its CA, and homelab goes on using its state directory.

Version 1.29.1 left `state_of_1_29` when it was killed while it created a VM. It stored only the fingerprint.
"""

import json
import shutil
from pathlib import Path

import pytest

from support.scenarios.interruptions import open_writes
from support.scenarios.stored_by_an_earlier_version import identity_of_proxmox
from support.scenarios.world import NO_JOIN, ONLY_PVE3

SAMPLE = Path(__file__).parents[2] / "data" / "state_of_1_29"


def store(folder, **fields):
    file = folder / "cluster.json"
    file.write_text(json.dumps(json.loads(file.read_text()) | fields))


@pytest.mark.parametrize(("is_renewed_first", "via"), [(False, "api"), (True, "ssh")])
def test_state_of_version_1_29_is_found_before_and_after_the_renewal(lab, homelab, is_renewed_first, via):
    folder = shutil.copytree(SAMPLE, homelab.home / "state" / "homelab" / "4ea977908c453f32")
    fingerprint = identity_of_proxmox(lab)
    store(folder, addresses=lab.env["PVE_IPS"].split(", "), identity=fingerprint)
    if is_renewed_first:
        lab.fault("ca-renewed")

    first = homelab("--via", via, **ONLY_PVE3, **NO_JOIN)
    assert (first.exit_code, open_writes(homelab)) == (0, 0), first.text
    lab.fault("ca-renewed")
    store(folder, addresses=["192.0.2.1"])  # every host has a new address, so only the CA can lead to the directory
    second = homelab(**ONLY_PVE3, **NO_JOIN)

    assert second.exit_code == 0, second.text
    assert identity_of_proxmox(lab) != fingerprint
    assert [file.parent for file in homelab.home.glob("state/homelab/*/cluster.json")] == [folder]
    assert (folder / "owner").read_text() == (SAMPLE / "owner").read_text()

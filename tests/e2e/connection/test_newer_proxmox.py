"""Unknown entries in the responses of a newer Proxmox VE do not affect a run."""

import json

from pvelab.lab import Action
from support.scenarios.world import asked, ready_members, work_on

LISTS = {"GET /cluster/resources", "GET /cluster/status"}
NEW = {"id": "fabric/west", "type": "fabric", "name": "west", "status": "ok"}


def with_new_row(answer):
    """Over the API the rows are under `data`."""
    document = json.loads(answer)
    rows = document if isinstance(document, list) else document["data"]
    rows.append(NEW)
    return json.dumps(document).encode()


def test_rows_of_a_new_type_are_ignored(lab, homelab, via):
    lab.reset("stopped")
    altered = set()

    def listen(arrival):
        if asked(arrival) in LISTS:
            altered.add(asked(arrival))
            return Action("altered", alter=with_new_row)
        return None

    lab.on_request(listen)

    run = homelab("--via", via)

    assert run.exit_code == 0, run.text
    assert altered == LISTS
    assert work_on(lab)
    assert "k3s-vm-pve3" in ready_members(lab)

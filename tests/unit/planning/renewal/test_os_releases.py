"""Whether a VM has another OS release than ISO_URL."""

import pytest

from homelab.model import KnownImage, Verdict
from homelab.model.settings import ImageConfig
from homelab.planning.renewal.releases import find_release_change
from unit.builders import UUID, k3s_cluster, k3s_node, node_facts, past, vm

NOBLE = "noble-server-cloudimg-amd64.img"
RESOLUTE = "resolute-server-cloudimg-amd64.img"


def compare(recorded, reported, wanted, tags="homelab"):
    found = vm({"tags": tags, "smbios1": f"uuid={UUID}"})
    facts = node_facts(Verdict.HEALTHY, found, past=past(image=KnownImage("ab" * 6, name=recorded)))
    k3s = k3s_cluster(k3s_node(found.config.name, system_uuid=UUID, os_name=reported))
    return find_release_change(facts, k3s, ImageConfig("mine.img", f"https://example.org/a/{wanted}", None, False))


@pytest.mark.parametrize(
    ("recorded", "reported", "wanted", "change"),
    [
        (NOBLE, "", NOBLE, None),
        (NOBLE, "", RESOLUTE, ("Ubuntu 24.04", "Ubuntu 26.04")),
        (NOBLE, "", "ubuntu-24.04-server-cloudimg-amd64.img", None),
        (NOBLE, "", "debian-13-generic-amd64.qcow2", ("Ubuntu 24.04", "Debian 13")),
        ("debian-13-generic-amd64-20260101-1.qcow2", "", "debian-13-generic-amd64-20260201-2.qcow2", None),
        (NOBLE, "", "golden.img?signature=secret", ("Ubuntu 24.04", "golden.img")),
        ("golden.img", "Ubuntu 24.04.3 LTS", "golden.img", None),
        (NOBLE, "", "", None),
        (NOBLE, "Ubuntu 26.04.1 LTS", NOBLE, ("Ubuntu 26.04", "Ubuntu 24.04")),
        (NOBLE, "Ubuntu 26.04.1 LTS", RESOLUTE, None),
        ("golden.img", "Ubuntu 24.04.3 LTS", NOBLE, ("golden.img", "Ubuntu 24.04")),
        ("", "Ubuntu 24.04.3 LTS", NOBLE, None),
        ("", "Ubuntu 24.04.3 LTS", RESOLUTE, ("Ubuntu 24.04", "Ubuntu 26.04")),
        ("", "Debian GNU/Linux 12 (bookworm)", "debian-13-generic-amd64.qcow2", ("Debian 12", "Debian 13")),
        ("", "Ubuntu 24.04.3 LTS", "golden.img", None),
        ("", "", RESOLUTE, None),
    ],
)
def test_release_comes_from_the_node_or_else_from_the_recorded_image(recorded, reported, wanted, change):
    assert compare(recorded, reported, wanted) == change


def test_vm_that_homelab_did_not_create_is_not_compared():
    assert compare("", "Ubuntu 22.04.5 LTS", NOBLE, tags="") is None

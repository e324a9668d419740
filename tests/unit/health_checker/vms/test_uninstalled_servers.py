"""When an outage is put down to an uninstalled k3s."""

from unittest.mock import Mock

import pytest

from homelab.errors import Problem, Unreachable
from homelab.health_checker.vms import uninstalled_servers
from homelab.model import DataDisk, K3sFacts, Verdict
from homelab.model.notice import identify_cause
from homelab.planning.specification.data_disk import OPTIONS
from homelab.state import vm_notes
from support.fake_shell import FakeShell, done
from unit.builders import node_facts, vm

DISK = DataDisk("tank:vm-107-disk-1", 1_760_000_000.0, "")
MOUNTS = "/dev/sdb /var/lib/homelab/data ext4 rw 0 0\n/dev/sdb /var/lib/rancher ext4 rw 0 0\n"
UNINSTALLED = {
    "ls -d": done(stderr="ls: cannot access 'server': No such file or directory", exit_code=2),
    "/proc/mounts": done(MOUNTS),
}


def server_vm():
    bare = vm({"scsi20": f"{DISK.volume},{OPTIONS}", "tags": "homelab"})
    return vm_notes.as_if_saved(bare, vm_notes.read(bare.config)._replace(data_disk=DISK))


def find(answers, total):
    def respond(line, _):
        answer = next((value for key, value in (UNINSTALLED | answers).items() if key in line), done())
        if isinstance(answer, Exception):
            raise answer
        return answer

    k3s = Mock(**{"guests.connect_once.return_value": FakeShell(respond)})
    cluster = K3sFacts(is_wanted=True, problem=Problem("cannot query k3s"), known_servers=tuple("abc"[:total]))
    return uninstalled_servers.find(k3s, [node_facts(Verdict.JOINING, server_vm())], cluster)


@pytest.mark.parametrize(
    ("answers", "total", "is_uninstalled"),
    [
        pytest.param({}, 1, True, id="the only server"),
        pytest.param({}, 2, True, id="one of two"),
        pytest.param({}, 3, False, id="the others have a quorum"),
        pytest.param({}, 0, False, id="no server is known"),
        pytest.param({"ls -d": done("/var/lib/rancher/k3s/server")}, 1, False, id="only the binary is missing"),
        pytest.param({"/proc/mounts": done("/dev/sda1 / ext4 rw 0 0\n")}, 1, False, id="data disk is not mounted"),
        pytest.param(
            {"LoadState": done("Id=k3s.service\nLoadState=loaded\nActiveState=failed")}, 1, False, id="other data-dir"
        ),
        pytest.param({"ls -d": Unreachable("SSH", "timed out")}, 1, False, id="unknown"),
    ],
)
def test_restore_is_advised_only_if_the_data_of_a_quorum_is_known_to_be_gone(answers, total, is_uninstalled):
    assert bool(find(answers, total)) is is_uninstalled


def test_open_alert_about_the_outage_keeps_its_identity():
    symptom = "k3s on ubuntu@192.0.2.1 failed: env: 'k3s': No such file or directory"
    cause = "cannot query k3s: k3s was uninstalled from k3s-vm-pve1"

    former = identify_cause("pve1", f"k3s-vm-pve1 cannot be checked: {symptom}")

    assert identify_cause("pve1", f"k3s-vm-pve1 cannot be checked: {cause}; {symptom}") == former

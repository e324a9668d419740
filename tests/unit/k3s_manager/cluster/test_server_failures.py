"""Which failed logins to a k3s server Proxmox can explain."""

from unittest.mock import Mock

import pytest

from homelab.clients.proxmox.client import Proxmox
from homelab.clients.ssh.host_keys import ChangedHostKey, HostKey, RevokedHostKey
from homelab.errors import Unreachable
from homelab.k3s_manager.cluster.server_failures import explain
from homelab.model import KnownServer, ProxmoxHost, Rebuild, RecordedHostKey, VmRow
from homelab.state import vm_notes
from unit import builders

KEY = HostKey("ssh-ed25519", "AAAA")
CHANGED = ChangedHostKey("SSH to the server", "its host key has changed", "Verify it.", key=KEY)
REVOKED = RevokedHostKey("SSH to the server", "its host key is revoked", "Replace it.")
SILENT = Unreachable("SSH to the server", "connection refused", "Read the SSH log.")

RUNNING = builders.vm()
STOPPED = builders.vm(**builders.STOPPED)
SERVER = KnownServer("k3s-vm-pve1", RUNNING.config.uuid, ("192.0.2.1",))
BEGUN = Rebuild(builders.NOW, "scsi0", RUNNING.config.values["scsi0"], was_running=True)
SWITCHED = BEGUN._replace(old_slot_value="local-zfs:vm-107-disk-9")


def noted(vm, **changes):
    return vm_notes.as_if_saved(vm, vm_notes.read(vm.config)._replace(**changes))


def with_key(text):
    return noted(RUNNING, noted_key=RecordedHostKey(RUNNING.config.uuid, text))


def proxmox(vm, *, is_online=True):
    pve = Mock(spec=Proxmox)
    pve.cluster_vms.return_value = [VmRow(vm.vmid, vm.node, vm.config.name)] if vm else []
    pve.members.return_value = [ProxmoxHost("pve1", "192.0.2.9", is_online, is_local=False)]
    pve.vm.return_value = vm
    return pve


EXPLAINED = {
    "key-of-a-new-os": (CHANGED, proxmox(noted(RUNNING, unfinished_rebuild=SWITCHED)), KEY.fingerprint, "--node pve1"),
    "key-during-an-undo": (
        CHANGED,
        proxmox(noted(RUNNING, unfinished_rebuild=SWITCHED._replace(installs_new_os=False))),
        "another OS",
        "--node pve1",
    ),
    "new-disk-has-the-name-of-the-lost-one": (
        CHANGED,
        proxmox(noted(RUNNING, unfinished_rebuild=BEGUN._replace(is_old_disk_lost=True))),
        "another OS",
        "--node pve1",
    ),
    "rebuilt-from-another-computer": (CHANGED, proxmox(with_key(str(KEY))), "has changed, which homelab", "trust"),
    "off-during-a-rebuild": (SILENT, proxmox(noted(STOPPED, unfinished_rebuild=BEGUN)), "another OS", "--node pve1"),
    "stopped": (SILENT, proxmox(STOPPED), "is not running", "plan"),
    "deleted": (SILENT, proxmox(None), "lists no VM", "plan"),
    "host-is-offline": (SILENT, proxmox(RUNNING, is_online=False), "is offline", "plan"),
    "offline-host-has-no-names": (SILENT, proxmox(None, is_online=False), "is offline", "plan"),
}
UNEXPLAINED = {
    "key-without-a-rebuild": (CHANGED, proxmox(RUNNING)),
    "notes-have-another-key": (CHANGED, proxmox(with_key("ssh-ed25519 BBBB"))),
    "old-os-is-still-in-place": (CHANGED, proxmox(noted(RUNNING, unfinished_rebuild=BEGUN))),
    "vm-that-is-off-presents-no-key": (CHANGED, proxmox(noted(STOPPED, unfinished_rebuild=SWITCHED))),
    "deleted-vm-presents-no-key": (CHANGED, proxmox(None)),
    "revoked-key": (REVOKED, proxmox(noted(RUNNING, unfinished_rebuild=SWITCHED))),
    "running-vm-without-ssh": (SILENT, proxmox(RUNNING)),
    "another-vm-has-the-name": (SILENT, proxmox(builders.vm({"smbios1": "uuid=other"}, **builders.STOPPED))),
    "proxmox-does-not-answer": (SILENT, Mock(spec=Proxmox, cluster_vms=Mock(side_effect=Unreachable("Proxmox")))),
}


@pytest.mark.parametrize(("error", "pve", "cause", "cure"), EXPLAINED.values(), ids=EXPLAINED)
def test_cause_replaces_the_general_hints_and_the_login_stays_refused(error, pve, cause, cure):
    explained = explain(error, pve, SERVER, builders.node_config())

    assert isinstance(explained, type(error))
    assert cause in str(explained)
    assert explained.cure.endswith(cure)
    assert error.cure not in explained.cure


@pytest.mark.parametrize(("error", "pve"), UNEXPLAINED.values(), ids=UNEXPLAINED)
def test_failure_with_another_cause_is_reported_as_it_is(error, pve):
    assert explain(error, pve, SERVER, builders.node_config()) is error

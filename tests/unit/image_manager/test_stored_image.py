"""Which image stands in while the published one is unavailable."""

from unittest.mock import Mock

import pytest

from homelab.clients.proxmox.client import Proxmox
from homelab.errors import Failed
from homelab.image_manager import ImageManager, source
from homelab.model import DAY_S, KnownImage, VmConfig, VmRecord, VmRow, VolumeRow
from homelab.model.settings import Operation, VmRequest
from homelab.state.vm_notes import render_notes
from support.changes import replace
from unit.builders import CONFIG, NODE, STORAGE
from unit.contexts import context

IMAGE = CONFIG.image._replace(name="noble.img", url="https://images.example/noble.img", sha256=None)
OLD = KnownImage("a" * 12, 20_000 * DAY_S, "noble.img")
NEW = KnownImage("b" * 12, 20_030 * DAY_S, "noble.img")
UNVERIFIED = OLD._replace(published_at=None)
OUTAGE = Failed("cannot download the list", "no connection", "Try again.")


@pytest.fixture(autouse=True)
def outage(monkeypatch):
    fetch = Mock(spec=source.fetch_published_checksum, side_effect=OUTAGE)
    monkeypatch.setattr(source, "fetch_published_checksum", fetch)


def manager_with(installed, stored, *, vm_name=NODE.vm_name, is_intact=True, image=IMAGE, request=None):
    """Return a manager whose host has the `stored` images. Each image in `installed` is in the notes of one VM."""
    files = {f"local:import/noble-{image.sha256}.qcow2": image.sha256 if is_intact else "0" for image in stored}
    rows = [Mock(spec=VmRow, node="pve1", vmid=index) for index in range(len(installed))]
    for row in rows:
        row.name = vm_name
    pve = Mock(spec=Proxmox)
    pve.uses_ssh.return_value = False
    pve.storages.return_value = [STORAGE._replace(name="local", content=frozenset({"import"}))]
    pve.cluster_vms.return_value = rows
    pve.vm_config = lambda _host, vmid: VmConfig(
        {"description": render_notes(VmRecord(VmConfig({}), image=installed[vmid]))}
    )
    pve.storage_content.return_value = [Mock(spec=VolumeRow, volume=volume) for volume in files]
    pve.image_path = lambda _host, volume: volume
    pve.hash_file = lambda _host, path, _algorithm: files[path]
    run = context(pve, config=replace(CONFIG, image=image))
    return ImageManager(run.with_requests({NODE.number: request}) if request else run)


@pytest.mark.parametrize(("stored", "chosen"), [([OLD, NEW], NEW), ([OLD], OLD)])
def test_newest_installed_image_that_the_host_has_is_used(stored, chosen):
    assert manager_with([OLD, NEW], stored).ensure(NODE).known == chosen


def test_stored_image_needs_no_space_for_a_download():
    images = manager_with([OLD], [OLD])
    images.fall_back(NODE, OUTAGE)

    assert images.check_place(NODE, node_storages=[]).volume == f"local:import/noble-{OLD.sha256}.qcow2"


@pytest.mark.parametrize(
    ("installed", "options"),
    [
        ([NEW], {}),
        ([None], {}),
        ([OLD], {"is_intact": False}),
        ([OLD], {"vm_name": "foreign"}),
        ([OLD._replace(name="jammy.img")], {}),
        ([UNVERIFIED], {}),
    ],
    ids=["never-installed", "no-record", "altered", "foreign-vm", "earlier-url", "never-verified"],
)
def test_outage_stays_an_error_without_a_verified_copy(installed, options):
    with pytest.raises(Failed, match=OUTAGE.what):
        manager_with(installed, [OLD], **options).ensure(NODE)


@pytest.mark.parametrize(
    "options",
    [
        {"image": IMAGE._replace(sha256="b" * 64)},
        {"request": VmRequest(Operation.RENEW)},
        {"request": VmRequest(Operation.REBUILD, is_named_to_renew=True)},
    ],
    ids=["pinned", "renew", "renew-by-name"],
)
def test_nothing_stands_in_for_a_pinned_image_or_in_a_renewal(options):
    with pytest.raises(Failed, match=OUTAGE.what):
        manager_with([OLD], [OLD], **options).fall_back(NODE, OUTAGE)


def test_owner_who_wants_no_verification_gets_the_previous_image_which_is_not_called_verified():
    images = manager_with([UNVERIFIED], [OLD], image=IMAGE._replace(is_unverified=True))

    warning = images.fall_back(NODE, OUTAGE)

    assert warning == ("using the previous image, which may not be the newest", str(OUTAGE), OUTAGE.cure)
    assert images.ensure(NODE).known == UNVERIFIED

"""Which stores `recover` brings back, and which of them a search may ignore."""

from unittest.mock import Mock

import pytest

from homelab.clients.proxmox.client import Proxmox
from homelab.context.cluster_lock import ClusterLock
from homelab.errors import Failed, Refused, Unreachable
from homelab.operations.recover import lost_stores
from homelab.recovery.surviving_copies import find_backup
from homelab.report import Report
from homelab.state.journal import Journal
from support.changes import replace
from support.fake_shell import FakeShell, done
from unit.builders import STORAGE, vm
from unit.contexts import context

NAME = "homelab-local-zfs-pve1"
VOLUME = "rpool/data/homelab-backups"
ENTRY = STORAGE._replace(name=NAME, kind="dir", content=frozenset({"backup"}), is_active=False)


def home(*storages, volume=VOLUME, is_dry_run=False):
    pve = Mock(Proxmox, links={"pve1": None})
    pve.storages.return_value = storages or (STORAGE,)
    pve.storage_settings.return_value = [{"storage": STORAGE.name, "pool": "rpool/data"}]
    pve.root.return_value = FakeShell(lambda *_: done(f"rpool/data\n{volume}\n"))
    return replace(context(pve), cluster_lock=Mock(ClusterLock), journal=Mock(Journal, is_read_only=is_dry_run))


@pytest.mark.parametrize(
    ("run", "is_attached"),
    [
        pytest.param(home(), True, id="its entry is lost"),
        pytest.param(home(STORAGE, ENTRY), True, id="it is not mounted"),
        pytest.param(home(STORAGE, ENTRY._replace(is_active=True)), False, id="it works"),
        pytest.param(home(volume="rpool/data/vm-100-disk-0"), False, id="the pool has no store"),
    ],
)
def test_store_is_attached_only_if_proxmox_cannot_read_its_volume(run, is_attached):
    assert lost_stores.bring_back(run, is_forced=False) is is_attached
    assert run.pve.run_backup_command.called is is_attached


def test_dry_run_only_names_the_store():
    run = home(is_dry_run=True)

    assert not lost_stores.bring_back(run, is_forced=False)
    assert (NAME in run.report.printed, run.pve.run_backup_command.called) == (True, False)


def test_store_that_cannot_be_mounted_stops_the_recovery_unless_it_is_forced():
    run = home()
    run.pve.run_backup_command.side_effect = Refused("pve1 has reported an error", "it cannot be mounted", status=1)

    with pytest.raises(Failed, match="cannot read the nightly backups"):
        lost_stores.bring_back(run, is_forced=False)
    lost_stores.bring_back(run, is_forced=True)

    assert "Brought back" not in run.report.printed


def test_host_without_a_login_is_named():
    run = home()
    run.pve.root.side_effect = Unreachable("SSH", "refused")
    run = replace(run, report=Mock(Report))

    lost_stores.bring_back(run, is_forced=False)

    assert "in the pools of pve1" in run.report.warn.call_args.args[0].what


@pytest.mark.parametrize(
    ("run", "lost", "is_doubt"),
    [
        pytest.param(home(STORAGE, ENTRY), (), True, id="its volume is there"),
        pytest.param(home(STORAGE, ENTRY, volume=""), (), False, id="its pool was made anew"),
        pytest.param(home(STORAGE._replace(is_active=False), ENTRY), (), True, id="its pool is away"),
        pytest.param(
            home(STORAGE._replace(is_active=False), ENTRY), vm().config.disks, False, id="it died with the VM"
        ),
    ],
)
def test_inactive_store_may_have_a_backup_unless_its_volume_is_gone(run, lost, is_doubt):
    last, _ = find_backup(run, vm(), "pve1", lost)

    assert (NAME in last.uncertainty) is is_doubt

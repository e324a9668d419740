"""When a failed installation is a finding, and when a scheduled run tries it again."""

from unittest.mock import Mock

import pytest

from homelab.guest.access.qemu_agent import AgentStatus
from homelab.guest.new_os.packages import lacks_packages_since_renewal, needs_packages
from homelab.health_checker.findings.packages import find_missing_packages
from homelab.health_checker.findings.survey import Survey
from homelab.model import K3sFacts, Plan, Verdict
from homelab.state.journal import Journal
from homelab.state.records import missing_packages
from support.clock import SteppingClock
from unit.builders import node_config, node_facts, vm

VM = vm()
NO_NFS = {"nfs-common": "Failed to fetch", "jq": "Failed to fetch"}


@pytest.fixture
def clock():
    return SteppingClock()


@pytest.fixture
def journal(tmp_path, clock):
    return Journal(tmp_path / "journal", clock)


def find(journal, found=VM, **block):
    node = node_facts(Verdict.HEALTHY, found)._replace(config=node_config(**block))
    return list(find_missing_packages(Survey(Mock(journal=journal), Mock(), Plan((), K3sFacts(False), others=(node,)))))


def fail(journal, reasons, found=VM):
    missing_packages.record_failure(journal, found, reasons, is_renewal=False)


def test_needed_package_is_reported_until_it_is_installed(journal):
    fail(journal, NO_NFS)
    fail(journal, {})  # a login that failed

    (finding,) = find(journal)
    assert str(finding.problem) == f"{VM.title} is missing nfs-common, jq: Failed to fetch"
    assert not finding.is_failure

    missing_packages.record_success(journal, VM)
    assert find(journal) == []


@pytest.mark.parametrize("reasons", [{"nope": "Unable to locate package"}, {}], ids=["own-package", "failed-login"])
def test_other_failures_are_no_finding(journal, reasons):
    fail(journal, reasons)

    assert find(journal) == []


def test_adopted_vm_is_not_reported(journal):
    adopted = vm({"description": ""})
    fail(journal, NO_NFS, adopted)

    assert find(journal, adopted, is_adopted=True) == []


def test_failure_of_another_os_is_not_reported(journal):
    fail(journal, NO_NFS)

    assert find(journal, vm({"scsi0": "local-zfs:vm-107-disk-7,size=16G"})) == []


def test_entry_of_an_earlier_version_still_holds_back_renewals(journal):
    journal.note("no-packages", uuid=VM.config.uuid, since_renewal=True)

    assert (find(journal), lacks_packages_since_renewal(journal, VM)) == ([], True)


@pytest.mark.parametrize(
    ("minutes", "is_unattended", "is_due"), [(29, True, False), (30, True, True), (0, False, True)]
)
def test_schedule_tries_again_after_30_minutes(journal, clock, minutes, is_unattended, is_due):
    context = Mock(journal=journal)
    context.config.request.is_unattended = is_unattended
    fail(journal, NO_NFS)

    clock.advance(minutes * 60)

    assert needs_packages(context, node_config(), VM, AgentStatus()) is is_due

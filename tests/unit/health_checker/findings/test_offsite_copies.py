"""When the off-site copy gets an alert, and what `status` says about it."""

from unittest import mock

import pytest

from homelab.assessment.status import offsite as status
from homelab.errors import Failed
from homelab.health_checker.findings import offsite_copies
from homelab.health_checker.findings.offsite_copies import Coverage, find_offsite_gaps, has_fresh_copy
from homelab.health_checker.findings.survey import Survey
from homelab.model import DAY_S
from homelab.model.offsite import Contents, Copy, SendState
from homelab.model.settings import OffsiteConfig
from homelab.state.journal import Journal
from homelab.state.records import offsite as records
from homelab.volume_backups.offsite import access
from support.clock import SteppingClock

ADDRESS = "s3:https://s3.example.org/home"
NOW = 1_800_000_000


def ago(days):
    return int(NOW - days * DAY_S)


def copy_of(days):
    return Copy("id", "name", "writer", ago(days))


@pytest.fixture
def survey(tmp_path, monkeypatch):
    """Set `state` and `coverages` on it."""
    survey = mock.Mock(spec=[*dir(Survey), "context", "plan"], state=SendState(listed_at=NOW), coverages=[])
    context = survey.context
    context.clock = SteppingClock(NOW)
    context.journal = Journal(tmp_path / "journal", context.clock)
    context.config.offsite = OffsiteConfig(ADDRESS)
    monkeypatch.setattr(access, "find_sender", lambda _: "pve1")
    monkeypatch.setattr(access, "read_state", lambda _: survey.state)
    for module in (offsite_copies, status):
        monkeypatch.setattr(module, "list_coverage", lambda *_: survey.coverages)
    return survey


def list_subjects(survey):
    return [finding.subject for finding in find_offsite_gaps(survey)]


@pytest.mark.parametrize(
    ("coverage", "state", "expected"),
    [
        (Coverage("vm", copy_of(2.9), 0), {}, ""),
        (Coverage("vm", copy_of(3), 0), {}, "is 3d old: homelab has had no recent backup"),
        (Coverage("vm", copy_of(3), 0, is_waiting=True), {"is_sending": True}, "has not finished"),
        (Coverage("vm", copy_of(30), 0, is_opted_out=True), {}, ""),
        (Coverage("vm", None, ago(2)), {}, ""),
        (Coverage("vm", None, ago(3)), {}, "vm has no off-site copy"),
        (Coverage("vm", None, ago(13), is_waiting=True), {"is_sending": True}, ""),
        (Coverage("vm", None, ago(14), is_waiting=True), {"is_sending": True}, "has not finished"),
        (Coverage("vm", None, ago(5), is_waiting=True), {"error": "cut", "failing_since": ago(3)}, "stopped: cut"),
        (Coverage("vm", copy_of(1), 0), {"error": "cut", "failing_since": ago(2)}, ""),
        (Coverage("vm", copy_of(3), 0), {"error": "cut", "failing_since": ago(2)}, "stopped: cut"),
        (Coverage("vm", copy_of(0), 0), {"error": "not ours", "is_taken_over": True}, "stopped: not ours"),
        (Coverage("vm", copy_of(0), 0), {"damaged_at": ago(1)}, "has repaired"),
        (Coverage("vm", copy_of(0), 0), {"damaged_at": ago(4)}, ""),
        (Coverage("vm", copy_of(0), 0), {"is_unrepaired": True, "check_error": "403"}, "not repaired: 403"),
        (Coverage("vm", copy_of(0), 0), {"check_error": "403", "checked_at": ago(2)}, ""),
        (Coverage("vm", copy_of(0), 0), {"check_error": "403", "checked_at": ago(3)}, "weekly check"),
        (Coverage("vm", copy_of(9), 0), {"listed_at": ago(9), "is_taken_over": True}, ""),  # it has moved back here
        (Coverage("vm", None, 0), {"listed_at": 0, "error": "cut", "failed_at": NOW, "failing_since": NOW}, ""),
    ],
)
def test_each_cause_gets_one_finding_after_its_time(survey, coverage, state, expected):
    survey.coverages, survey.state = [coverage], survey.state._replace(**state)

    texts = [str(finding.problem) for finding in find_offsite_gaps(survey)]

    assert [expected in text for text in texts] == ([True] if expected else []), texts


def test_upload_that_cannot_be_started_for_three_days_is_reported_until_it_can(survey):
    context = survey.context
    for _ in range(3):
        records.record_look(context.journal, ADDRESS, "no login")
        assert list_subjects(survey) == []
        context.clock.advance(DAY_S)
    assert list_subjects(survey) == ["stopped"]

    records.record_look(context.journal, ADDRESS)

    assert list_subjects(survey) == []


def test_scheduled_run_that_has_not_looked_knows_nothing(survey):
    survey.context.result.has_looked_offsite = False

    with pytest.raises(Failed):
        list_subjects(survey)


@pytest.mark.parametrize(("days", "is_unrepaired", "is_fresh"), [(2, False, True), (3, False, False), (1, True, False)])
def test_only_a_recent_copy_that_is_known_to_be_whole_is_fresh(survey, monkeypatch, days, is_unrepaired, is_fresh):
    monkeypatch.setattr(offsite_copies.copies, "list_own", lambda _pve, copies, _vm: copies)
    survey.state = SendState(Contents("", [copy_of(days)]), is_unrepaired=is_unrepaired)

    assert has_fresh_copy(survey.context, None) == is_fresh


def test_sender_that_cannot_be_asked_is_no_sign_of_a_copy(survey, monkeypatch):
    monkeypatch.setattr(access, "read_state", mock.Mock(side_effect=Failed("pve1 is off")))

    assert not has_fresh_copy(survey.context, None)
    assert status.list_lines(survey) == ["unknown"]


def test_status_gives_the_ages_and_names_what_has_no_copy(survey):
    survey.coverages = [Coverage("one", copy_of(0.5), 0), Coverage("two", None, 0)]
    survey.state = survey.state._replace(stored_bytes=60 << 30, is_sending=True)
    assert status.list_lines(survey) == ["one 12h old", "no copy of two; 60 GiB stored; sending now"]

    survey.state = SendState(error="403")
    assert status.list_lines(survey) == ["the repository has not been read: 403"]


def test_vms_with_data_are_unknown_while_k3s_does_not_answer():
    with pytest.raises(Failed, match="k3s does not respond"):
        list(offsite_copies.list_coverage(mock.Mock(), SendState()))

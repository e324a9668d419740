"""Reading the status of cloud-init, and waiting for a first boot."""

import json

import pytest

from homelab.clients.ssh.host_keys import ChangedHostKey
from homelab.errors import NodeFailed, TimedOut, Undecided
from homelab.guest.new_os import cloud_init
from support.clock import SteppingClock
from support.fake_shell import FakeShell, done

DEPRECATION = {"DEPRECATED": ["'user' of type string is deprecated"]}
UPGRADE = "('package_update_upgrade_install', ProcessExecutionError('apt-get'))"
SCRIPT = "('scripts_user', RuntimeError('Runparts: 1 failures'))"


@pytest.mark.parametrize(
    ("said", "told"),
    [
        (
            {"status": "done", "recoverable_errors": {"WARNING": ["Invalid cloud-config:\n x", "late"], **DEPRECATION}},
            "Invalid cloud-config: x; late",
        ),
        ({"errors": ["scripts_user failed"], "recoverable_errors": {"WARNING": ["late"]}}, "scripts_user failed; late"),
        ({"recoverable_errors": DEPRECATION}, ""),
        ({"status": "done"}, ""),
        ({"errors": None, "recoverable_errors": ["odd"]}, ""),
        (["no object"], ""),
        ({"errors": ["x" * 400]}, "x" * 300 + " ..."),
    ],
)
def test_errors_are_extracted_from_the_document_and_deprecations_are_ignored(said, told):
    assert cloud_init.describe_errors(json.dumps(said, indent=2)) == told


@pytest.mark.parametrize(
    ("text", "state", "progress"),
    [
        (
            '{"status": "running", "detail": "Running in stage: modules-final"}',
            "running",
            "running (Running in stage: modules-final)",
        ),
        ("status: running\ntime: late\n", "running", "status: running time: late"),
        ("bash: no such command", "", "bash: no such command"),
        ("", "", ""),
    ],
)
def test_state_and_stage_are_read_from_json_and_plain_text(text, state, progress):
    assert (cloud_init.parse_status(text), cloud_init.describe_progress(text)) == (state, progress)


def waited_for(respond):
    return cloud_init.wait_for_cloud_init("vm", FakeShell(respond), SteppingClock())


def ended(exit_code, **said):
    return lambda *_: done(json.dumps(said), exit_code=exit_code)


@pytest.mark.parametrize(
    ("respond", "noted"),
    [
        (ended(0, status="done"), None),
        (ended(2, status="done", recoverable_errors=DEPRECATION), None),
        (ended(2, status="done", recoverable_errors={"WARNING": ["late"]}), "late"),
        (ended(1, status="error", errors=[UPGRADE]), UPGRADE),
        (lambda *_: done(exit_code=127), None),
    ],
    ids=["faultless", "deprecated", "warned", "packages", "no-cloud-init"],
)
def test_machine_is_usable_after_its_first_boot(respond, noted):
    problem = waited_for(respond)

    assert (problem.why if problem else None) == noted


def test_failure_outside_the_package_step_fails_the_first_boot():
    with pytest.raises(NodeFailed, match="cloud-init failed"):
        waited_for(ended(1, status="error", errors=[UPGRADE, SCRIPT]))


def test_cloud_init_without_json_support_is_read_as_plain_text():
    def respond(line, _):
        return done(stderr="unrecognized arguments", exit_code=2) if "json" in line else done("status: done\n")

    assert waited_for(respond) is None


def test_connection_dropped_during_first_boot_is_reopened():
    answers = iter([Undecided("SSH", "the connection ended"), None])

    def respond(*_):
        if error := next(answers):
            raise error
        return done('{"status": "done"}')

    assert waited_for(respond) is None


@pytest.mark.parametrize(
    ("log", "said"),
    [
        (
            done("Cloud-init v. 25.1 running\napt-get update\n"),
            "last seen: running (modules-final); its log ends with: Cloud-init v. 25.1 running | apt-get update",
        ),
        (done(exit_code=1), "its log ends with: no log"),
        (None, "its log ends with: no log"),
    ],
)
def test_first_boot_that_does_not_end_is_reported_with_the_end_of_its_log(log, said):
    def respond(line, _):
        if not line.startswith("tail"):
            return done('{"status": "running", "detail": "modules-final"}')
        if log is None:
            raise Undecided("SSH", "the connection ended")
        return log

    with pytest.raises(TimedOut, match="cloud-init did not finish") as late:
        waited_for(respond)
    assert said in late.value.why
    assert "cloud-init status --long" in late.value.cure


def test_other_machine_that_shows_up_during_the_first_boot_ends_the_wait_at_once():
    def respond(*_):
        raise ChangedHostKey("SSH to 192.0.2.7", "it shows another host key")

    with pytest.raises(ChangedHostKey):
        waited_for(respond)


def test_machine_without_cloud_init_gets_no_file_for_it():
    lines = []
    shell = FakeShell(lambda line, _: lines.append(line) or done(exit_code=2))

    assert cloud_init.keep_os_settings(shell)
    assert ["grep" in line for line in lines] == [True]

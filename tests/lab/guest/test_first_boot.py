"""The first boot of an Ubuntu cloud image on Proxmox, and the installation of its guest agent."""

import json

import pytest

from pvelab.admin import SeedFailed
from pvelab.lab import Lab

NAME = "k3s-vm-pve3"
AGENT = "#cloud-config\\npackages: [qemu-guest-agent]\\n"


@pytest.fixture
def made(lab: Lab) -> Lab:
    """A VM on pve3 that has never been started."""
    lab.reset("half-built")
    return lab


def booted(lab, seconds=60):
    lab.shell("pve3", "qm start 102")
    passes(lab, seconds)


def passes(lab, seconds):
    due = lab.look(lambda world: world.clock.now()) + seconds
    lab.wait_until(lambda: lab.look(lambda world: world.clock.now() >= due), 2 * seconds)


def said(lab, line):
    """Run a command line in the guest, and return its output and exit code."""
    *lines, code = lab.shell(NAME, f"{line} 2>&1; echo $?").splitlines()
    return lines, int(code)


def test_clean_boot_exits_with_2_because_proxmox_uses_the_deprecated_user_key(made):
    booted(made)

    assert said(made, "cloud-init status") == (["status: done"], 2)
    document = json.loads("\n".join(said(made, "cloud-init status --format json")[0]))
    assert (document["status"], document["extended_status"]) == ("done", "degraded done")
    assert (document["errors"], list(document["recoverable_errors"])) == ([], ["DEPRECATED"])


def test_later_boot_has_no_warnings(made):
    booted(made)
    made.shell("pve3", "qm stop 102")
    booted(made)
    assert said(made, "cloud-init status") == (["status: done"], 0)


def test_nothing_installs_the_guest_agent_automatically(made):
    booted(made, 300)
    with pytest.raises(SeedFailed, match="QEMU guest agent is not running"):
        made.shell("pve3", "pvesh create /nodes/pve3/qemu/102/agent/ping")


def test_agent_is_installed_manually_and_answers_once_its_unit_is_started(made):
    booted(made)
    assert said(made, "apt-get install -y qemu-guest-agent")[0][-1] == "E: Unable to locate package qemu-guest-agent"

    made.shell(NAME, "apt-get update && apt-get install -y qemu-guest-agent")
    with pytest.raises(SeedFailed):
        made.shell("pve3", "pvesh create /nodes/pve3/qemu/102/agent/ping")
    made.shell(NAME, "systemctl start qemu-guest-agent")
    made.shell("pve3", "pvesh create /nodes/pve3/qemu/102/agent/ping")

    made.shell("pve3", "qm stop 102")
    booted(made)
    made.shell("pve3", "pvesh create /nodes/pve3/qemu/102/agent/ping")


def test_agent_does_not_start_without_its_port(made):
    made.shell("pve3", "qm set 102 --agent 0")
    booted(made)
    made.shell(NAME, "apt-get update && apt-get install -y qemu-guest-agent")
    lines, code = said(made, "systemctl start qemu-guest-agent")
    assert (lines, code) == (
        ["A dependency job for qemu-guest-agent.service failed. See 'journalctl -xe' for details."],
        1,
    )


def test_apt_get_installs_all_packages_or_none(made):
    booted(made)
    made.shell(NAME, "apt-get update")

    lines, code = said(made, "apt-get install -y open-iscsi nope jq=1.6*")
    assert (lines[-2:], code) == (["E: Unable to locate package nope", "E: Version '1.6*' for 'jq' was not found"], 100)
    assert said(made, "systemctl is-enabled iscsid")[1] == 4
    made.shell(NAME, "apt-get install -y open-iscsi 'jq=1.7*'")
    assert said(made, "systemctl is-enabled iscsid")[0] == ["disabled"]
    made.shell(NAME, "systemctl enable --now iscsid")
    assert said(made, "systemctl is-active iscsid")[0] == ["active"]


def test_apt_get_does_nothing_until_dpkg_has_finished_what_was_cut_off(made):
    booted(made)
    made.shell(NAME, "apt-get update && mkdir -p /var/lib/dpkg/updates && touch /var/lib/dpkg/updates/0001")

    lines, code = said(made, "apt-get install -y jq")
    assert (lines[0].startswith("E: dpkg was interrupted, you must manually run 'sudo dpkg"), code) == (True, 100)
    made.shell(NAME, "dpkg --configure -a && apt-get install -y jq")


def test_apt_get_reports_the_lock_of_another_process_or_waits_for_it(made):
    made.fault("apt-lock", machine=NAME, seconds=100)
    booted(made)
    made.shell(NAME, "apt-get update")
    held = "Could not get lock /var/lib/dpkg/lock-frontend. It is held by process 1187 (unattended-upgr)"
    unable = "E: Unable to acquire the dpkg frontend lock (/var/lib/dpkg/lock-frontend), is another process using it?"

    assert said(made, "apt-get install -y qemu-guest-agent") == ([f"E: {held}", unable], 100)
    waited = said(made, "apt-get -o DPkg::Lock::Timeout=2 install -y qemu-guest-agent")
    assert waited == ([f"Waiting for cache lock: {held}..."] * 2 + [unable], 100)
    lines, code = said(made, "apt-get -o DPkg::Lock::Timeout=-1 install -y qemu-guest-agent")
    assert (lines[0], code) == (f"Waiting for cache lock: {held}...", 0)


def test_apt_get_without_internet_updates_with_warnings_and_installs_nothing_new(made):
    made.fault("no-internet", machine=NAME)
    booted(made)

    lines, code = said(made, "apt-get update")
    assert code == 0
    assert "W: Some index files failed to download. They have been ignored, or old ones used instead." in lines
    assert said(made, "apt-get install -y qemu-guest-agent")[1] == 100
    assert said(made, "apt-get install -y curl")[1] == 0


@pytest.mark.parametrize(
    ("fault", "error"),
    [
        ("apt-lock", "('package_update_upgrade_install', TimeoutError('Could not get apt lock'))"),
        (
            "no-internet",
            "('package_update_upgrade_install', PackageInstallerError(\"Failed to install the following packages: "
            "{'qemu-guest-agent'}. See associated package manager logs for more details.\"))",
        ),
    ],
)
def test_first_boot_whose_package_step_fails_ends_in_an_error(made, fault, error):
    made.fault(fault, machine=NAME)
    made.shell("pve3", f"printf '{AGENT}' > /var/lib/vz/snippets/agent.yaml")
    made.shell("pve3", "qm set 102 --cicustom vendor=local:snippets/agent.yaml")
    booted(made, 90)

    assert said(made, "cloud-init status") == (["status: error"], 1)
    document = json.loads("\n".join(said(made, "cloud-init status --format json")[0]))
    assert (document["extended_status"], document["errors"]) == ("error - done", [error])

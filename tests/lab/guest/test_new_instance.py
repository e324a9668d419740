"""What cloud-init repeats under a new instance ID, with and without the file that homelab installs."""

from pathlib import Path

import pytest

from homelab.guest.files import read_file
from pvelab.guest.bootcmd import CLOUD, HOMELAB_FILE, SETTINGS, is_module_listed, run_bootcmd
from pvelab.shell.files import FileSystem

CURRENT = read_file("homelab-cloud-init.cfg")
OF_1_25 = (Path(__file__).parents[2] / "data/cloud-init-1.25.cfg").read_text()
KEYS = "ssh_authorized_keys:\n  - ssh-ed25519 AAAAone\n"
USER = "user: ops\nusers:\n  - default\n"
DATA = f"#cloud-config\nhostname: a\nfqdn: a.lan\n{USER}{KEYS}"
EVERYTHING = {"ssh", "users_groups", "set_passwords", "write_files", "scripts_user", "package_update_upgrade_install"}
LOGIN = {"ssh", "users_groups", "set_passwords"}


def make_disk(before, after, settings=CURRENT, done=EVERYTHING):
    """Return the files of an OS that has been set up with the user data `before`, and now boots with `after`."""
    files = FileSystem(lambda: 0.0)
    files.provide(f"{SETTINGS}/{HOMELAB_FILE}", settings.encode())
    files.provide(f"{CLOUD}/instances/old/user-data.txt", before.encode())
    files.provide(f"{CLOUD}/instances/new/user-data.txt", after.encode())
    for step in done:
        files.provide(f"{CLOUD}/instances/old/sem/config_{step}")
    return files


def list_due_steps(files, config=None):
    assert run_bootcmd(files, "new", config or {})
    listed = (step for step in EVERYTHING if is_module_listed(files, step))
    return {step for step in listed if not files.exists(f"{CLOUD}/instances/new/sem/config_{step}")}


@pytest.mark.parametrize(
    ("before", "after", "steps"),
    [
        pytest.param(DATA, DATA, set(), id="address or DNS server"),
        pytest.param(DATA, DATA.replace(": a", ": b"), set(), id="name"),
        pytest.param(DATA + "package_upgrade: true\n", DATA, set(), id="upgrade turned off"),
        pytest.param(DATA, DATA + '  - from="::1" ssh-rsa AAAAtwo\n', {"ssh"}, id="second key"),
        pytest.param(DATA.replace(KEYS, ""), DATA, {"ssh"}, id="first key"),
        pytest.param(DATA, DATA + "password: $5$x\n", {"users_groups", "set_passwords"}, id="password"),
        pytest.param(DATA, DATA.replace("ops", "ubuntu"), LOGIN, id="user"),
        pytest.param(DATA.replace(USER, "user: root\ndisable_root: False\n"), DATA, LOGIN, id="user that was root"),
        pytest.param(DATA + "runcmd: [a]\n", DATA + "runcmd: [b]\n", LOGIN, id="edited user snippet"),
    ],
)
def test_only_the_steps_that_a_change_concerns_run_again(before, after, steps):
    files = make_disk(before, after)

    assert list_due_steps(files) == steps
    assert files.exists(f"{CLOUD}/instances/new/homelab-network-only") is ("users_groups" not in steps)


def test_vendor_snippet_that_was_edited_for_a_rebuild_does_not_run_on_the_old_os():
    files = make_disk(DATA, DATA)
    files.provide(f"{CLOUD}/instances/old/vendor-data.txt", b"runcmd: [install-k3s, write-settings]\n")
    files.provide(f"{CLOUD}/instances/new/vendor-data.txt", b"runcmd: [write-settings]\n")

    assert list_due_steps(files) == set()


def test_upgrade_that_is_turned_on_after_the_first_boot_does_not_run():
    files = make_disk(DATA, DATA + "package_upgrade: true\n", done=EVERYTHING - {"package_update_upgrade_install"})

    assert list_due_steps(files) == set()


@pytest.mark.parametrize("done", [set(), {"write_files", "users_groups", "ssh"}], ids=["not begun", "cut off"])
def test_steps_for_the_login_that_the_first_boot_has_not_reached_still_run(done):
    assert list_due_steps(make_disk(DATA, DATA, done=done)) == LOGIN - done


@pytest.mark.parametrize(
    ("after", "steps"),
    [(DATA, set()), (DATA + "  - ssh-rsa AAAAtwo\n", {"ssh"}), (DATA.replace("ops", "ubuntu"), EVERYTHING)],
    ids=["address", "key", "user"],
)
def test_file_of_an_earlier_version_still_covers_the_network_and_the_keys(after, steps):
    assert list_due_steps(make_disk(DATA, after, OF_1_25)) == steps


def test_bootcmd_of_a_snippet_or_a_later_file_replaces_that_of_homelab_but_no_snippet_runs_again():
    files = make_disk(DATA, DATA)
    assert list_due_steps(files, {"bootcmd": ["true"]}) == LOGIN

    files.provide(f"{SETTINGS}/99-own.cfg", b"bootcmd: ['true']\n")
    assert list_due_steps(files) == LOGIN


def test_bootcmd_with_a_program_that_the_emulator_does_not_offer_fails_the_boot(lab):
    lab.reset("healthy")
    lab.shell("k3s-vm-pve3", f"echo 'bootcmd: [uname]' > {SETTINGS}/{HOMELAB_FILE}; sync")

    lab.shell("pve3", "qm shutdown 102; qm set 102 --searchdomain lan; qm start 102; sleep 60")

    lab.wait_until(lambda: "running" not in lab.shell("k3s-vm-pve3", "cloud-init status; true"))
    assert lab.shell("k3s-vm-pve3", "cloud-init status; true") == "status: error\n"


@pytest.mark.parametrize(("comment", "is_installed"), [("work:laptop", True), ("work: laptop", False)])
def test_key_that_yaml_reads_as_a_mapping_is_not_installed(lab, comment, is_installed):
    lab.reset("half-built")
    key = " ".join(Path(lab.env["SSH_PUBKEY_PATH"]).read_text().split()[:2])
    lab.shell("pve3", f"echo '{key} {comment}' > /root/keys; qm set 102 --sshkeys /root/keys --ciuser root")

    lab.shell("pve3", "qm start 102; sleep 60")

    assert (key in lab.shell("k3s-vm-pve3", "cat /root/.ssh/authorized_keys; true")) is is_installed

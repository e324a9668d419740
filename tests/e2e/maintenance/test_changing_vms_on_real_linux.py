"""Changes in place with real ext4 and cloud-init. The harness, not cloud-init, configures the guest's network.

CI does not run this. To run it:

    scripts/real-guests stories tests/e2e/maintenance/test_changing_vms_on_real_linux.py -n0
"""

from __future__ import annotations

import subprocess
from pathlib import Path

import pytest

from support.scenarios.on_real_linux import BOOT_ID, succeeds
from support.scenarios.world import NAME, ONLY_PVE3, ready_members

pytestmark = pytest.mark.skipif("not config.getoption('--real-guests')")

AS_IN_1_8_1 = "echo 'ssh_deletekeys: false' > /etc/cloud/cloud.cfg.d/99-homelab.cfg"
APT_SOURCES = "$(find /etc/apt/sources.list* -type f)"
OS_SETTINGS = f"cat /etc/ssh/ssh_host_*.pub {APT_SOURCES} ~ubuntu/.ssh/authorized_keys; grep ubuntu /etc/shadow"
INSTANCE_ID = "cat /var/lib/cloud/data/instance-id"
CAP_SYS_RESOURCE = 1 << 24


def may_resize_mounted() -> bool:
    capabilities = Path("/proc/self/status").read_text().partition("CapBnd:")[2].split()[0]
    return bool(int(capabilities, 16) & CAP_SYS_RESOURCE)


@pytest.fixture
def env(lab, homelab) -> dict[str, str]:
    address = f"ip={lab.network.guest(150)}/24,gw={lab.network.guest(254)}"
    settings = {"CLOUD_IP_CONFIG_3": address, "VM_DISK_SIZE": "8G", **ONLY_PVE3}
    succeeds(homelab, **settings)
    lab.shell(NAME, "rm -f /etc/resolv.conf; echo 'nameserver 127.0.0.1' > /etc/resolv.conf")
    return settings


@pytest.mark.skipif(not may_resize_mounted(), reason="growing a mounted ext4 needs CAP_SYS_RESOURCE")
def test_file_system_grows_while_the_vm_runs_and_keeps_its_data(lab, homelab, env):
    lab.shell(NAME, "head -c 5M /dev/urandom > /var/lib/rancher/file")
    unchanged = f"sha256sum /var/lib/rancher/file {BOOT_ID}"
    before = lab.shell(NAME, unchanged)

    succeeds(homelab, "--yes", **env, VM_DISK_SIZE_3="16G")

    assert int(lab.shell(NAME, "df -B1G --output=size /var/lib/rancher").split()[-1]) == 8
    assert lab.shell(NAME, unchanged) == before


def test_new_dns_server_leaves_host_keys_apt_sources_and_password_alone(lab, homelab, env):
    lab.shell(NAME, f"{AS_IN_1_8_1}; echo ubuntu:by-hand | chpasswd; echo '# mine' | tee -a {APT_SOURCES}")
    settings = lab.shell(NAME, OS_SETTINGS)
    instance_id = lab.shell(NAME, INSTANCE_ID)

    succeeds(homelab, "--yes", **env, CLOUD_NAMESERVER=lab.network.guest(253))

    assert "done" in lab.shell(NAME, "cloud-init status --wait")
    assert lab.shell(NAME, INSTANCE_ID) != instance_id
    assert lab.shell(NAME, OS_SETTINGS) == settings
    assert NAME in ready_members(lab)


def make_public_key(path: Path) -> str:
    subprocess.run(["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", path], check=True, timeout=60)
    return path.with_suffix(".pub").read_text().strip()


def test_edited_ssh_keys_outlast_a_restart_that_leaves_the_password_alone(lab, homelab, env):
    lab.shell(NAME, "echo ubuntu:by-hand | chpasswd")
    own = Path(lab.env["SSH_PUBKEY_PATH"]).read_text().strip()
    anna, ben = (make_public_key(homelab.home / name) for name in ("anna", "ben"))
    file = homelab.home / "people.pub"
    env["SSH_PUBKEY_PATH"] = str(file)
    for key in (anna, ben):
        file.write_text(f"{own}\n{key}\n")
        run = homelab.at_terminal("y\n", **env)
        assert run.exit_code == 0, run.text
    settings = lab.shell(NAME, OS_SETTINGS)
    instance_id = lab.shell(NAME, INSTANCE_ID)
    assert (anna in settings, ben in settings) == (False, True)
    assert lab.shell(NAME, "stat -c '%U %a' ~ubuntu/.ssh/authorized_keys") == "ubuntu 600\n"
    lab.shell(NAME, "sed -i /added/d ~ubuntu/.ssh/authorized_keys")  # shows that cloud-init still installs new keys

    succeeds(homelab, "restart", NAME, "--yes", **env)

    assert "done" in lab.shell(NAME, "cloud-init status --wait")
    assert lab.shell(NAME, INSTANCE_ID) != instance_id
    assert lab.shell(NAME, OS_SETTINGS) == settings

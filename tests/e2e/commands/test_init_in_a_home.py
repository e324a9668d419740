"""The quick start in a home where none of the obvious choices is right."""

import re
import shutil

import pytest

from pvelab.lab import GIB, LOCAL, LOCAL_LVM, Lab, LabSpec, NodeSpec, StorageSpec
from support.homes import move_hosts_to_vlan
from support.scenarios.harness import Homelab
from support.scenarios.world import ready_members

MEDIA = StorageSpec("media", "zfspool", ("images",), 7000 * GIB, disk="hdd")
FULL_HOST = NodeSpec("pve1", 4, 3900, (LOCAL, LOCAL_LVM))
BUSY_HOST = NodeSpec("pve2", 16, 65_536, (LOCAL, LOCAL_LVM, MEDIA))


@pytest.fixture
def home(shared_clock, tmp_path):
    """The hosts have their addresses on the VLAN interface vmbr0.10, and the only guest is in VLAN 30."""
    lab = Lab(LabSpec(nodes=(FULL_HOST, BUSY_HOST)), folder=tmp_path / "home", clock=shared_clock)
    lab.start("bare")
    subnet = f"{lab.network.prefix}30"
    move_hosts_to_vlan(lab, 10)
    network = f"--net0 virtio,bridge=vmbr0,tag=30 --ipconfig0 ip={subnet}.5/24,gw={subnet}.1"
    lab.shell("pve2", f"qm create 200 --name apps --memory 36864 --onboot 1 {network}")
    shared_clock.advance(60)
    yield lab
    lab.stop()


def test_cluster_is_created_as_the_table_shows_it(home, shared_clock, tmp_path, capsys):
    homelab = Homelab(home, shared_clock, tmp_path, capsys)
    environment = home.env_before_init
    keys = homelab.home / ".ssh"
    keys.mkdir(mode=0o700)
    shutil.copy(environment.pop("SSH_KEY_PATH"), keys / "basement")
    del environment["SSH_PUBKEY_PATH"]
    (keys / "config").write_text(f"Host {home.network.prefix}1.*\n  IdentityFile ~/.ssh/basement\n")
    file = tmp_path / "new.env"

    init = homelab.without_file(
        environment, "--env", str(file), "init", home.network.node(1), typed="\nstopped\nno\n\n"
    )
    created = homelab.with_file(file, environment, "create-cluster")

    assert (init.exit_code, created.exit_code) == (0, 0), init.text + created.text
    assert "Skipping pve1" in init.err
    assert re.search(r"2  vmbr0\.10 .* used by the hosts", init.err)
    assert "STOPPED_VM=start" in file.read_text()
    assert ready_members(home) == {"k3s-vm-pve2"}
    vm = next(vm["config"] for vm in home.snapshot()["vms"].values() if vm["config"]["name"] == "k3s-vm-pve2")
    row = re.search(r"pve2  server  (\d+) +(\d+) GiB  20 GiB on (\S+), SSD  (\S+)", init.err)
    assert (str(vm["cores"]), int(vm["memory"])) == (row[1], int(row[2]) * 1024)
    assert vm["scsi0"].partition(":")[0] == row[3] == "local-lvm"
    assert vm["ipconfig0"] == f"ip={row[4]}/24,gw={home.network.prefix}30.1"
    assert "tag=30" in vm["net0"]
    assert f"{row[1]} cores, memory {row[2]} GiB, disk 20 GiB" in created.err

    again = homelab.without_file(environment, "--env", str(file), "init", "--yes")

    assert (again.exit_code, "Nothing was added" in again.out) == (0, True), again.text


def test_init_finds_what_only_the_members_of_a_cluster_need(lab, homelab):
    """A VM that uses DHCP in a VLAN could not be found."""
    lab.reset("bare")
    lab.shell("pve2", "qm create 200 --name apps --net0 virtio,bridge=vmbr0,tag=25")
    lab.wait_until(lambda: "apps" in lab.shell("pve1", "pvesh get /cluster/resources --type vm"))

    init = homelab.without_file(lab.env_before_init, "--env", "new.env", "init", lab.network.node(1), "--yes")

    assert init.exit_code == 0, init.text
    assert "set CLOUD_IP_CONFIG_1 to a static address" in init.out
    assert "Next" not in init.text

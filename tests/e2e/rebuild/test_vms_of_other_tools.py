"""The first rebuild of a VM that another tool has set up."""

import re

import pytest

from bench.common.household import wait_until
from support.scenarios.interruptions import killed_at_command
from support.scenarios.joined_home import edit_snippet
from support.scenarios.long_waits import with_sparse_polling
from support.scenarios.one_disk import AGENT, SERVER, member, with_photo
from support.scenarios.pasting import list_commands, paste
from support.scenarios.world import address, ready_members, vm_on


@with_sparse_polling
def test_only_server_from_the_installer_ends_at_its_address_even_if_env_wrongly_says_dhcp(lab, quick_start):
    lab.reset("template-clones", installer=1)
    home = quick_start(None, "", VM_NAME_1="kube-1", VM_NAME_2="kube-2", VM_NAME_3="kube-3", CLOUD_USER="ops")
    home.set(CLOUD_IP_CONFIG="dhcp")
    with_photo(lab, "kube-1")
    before = (address(lab, "kube-1"), member(lab, "kube-1"))
    old_os = lab.system_disk(101)

    refusal = home.laptop("rebuild", "kube-1", "--yes")
    assert (refusal.exit_code, lab.system_disk(101)) == (3, old_os), refusal.text

    lab.lasting_fault("broken-system", vm="kube-1")
    lab.shell("pve1", "qm shutdown 101")  # nothing can tell any more that its address was static
    failure = home.laptop("rebuild", "kube-1", "--yes")
    assert f"CLOUD_IP_CONFIG_1=ip={before[0]}/" in failure.text, failure.text

    home.set(CLOUD_IP_CONFIG_1=re.search(r"CLOUD_IP_CONFIG_1=(\S+)", refusal.text)[1])
    lab.shell("pve1", re.search(r"qm shutdown \d+", failure.text)[0])
    home.must(*home.hints(failure.text)[-1], "--yes")

    assert (address(lab, "kube-1"), member(lab, "kube-1")) == before
    assert "kube-1" in ready_members(lab)


def test_further_card_keeps_its_address_and_an_endless_lease_counts_as_dhcp(lab, quick_start):
    lab.reset("template-clones", installer=1, dhcp=1)
    lab.fault("endless-lease")
    lab.shell("kube-2", "echo 'network: {ethernets: {ens19: {addresses: [10.9.9.9/24]}}}' > /etc/netplan/60-nas.yaml")
    cards = "--net1 virtio,bridge=vmbr0 --net2 virtio,bridge=vmbr0"
    lab.shell("pve2", f"qm shutdown 103; qm set 103 {cards}; qm start 103")
    home = quick_start(None, "", VM_NAME_1="kube-1", VM_NAME_2="kube-2", VM_NAME_3="kube-3", CLOUD_USER="ops")
    lab.wait_until(lambda: lab.guest("kube-2")["k3s"] and "kube-2" in ready_members(lab))
    old_os = lab.system_disk(103)

    refusal = home.laptop("rebuild", "kube-2", "--yes")
    assert (refusal.exit_code, lab.system_disk(103)) == (3, old_os), refusal.text

    lab.shell("pve2", re.search(r"qm set .*", refusal.text)[0])
    home.must("rebuild", "kube-2", "--yes")

    routes = lab.shell("kube-2", "ip route")
    assert ("dev eth0 proto dhcp" in routes, "10.9.9.0/24 dev eth1" in routes, "eth2" in routes) == (True, True, False)


def test_advice_for_a_further_card_leaves_the_host_key_of_an_os_with_cloud_init(lab, quick_start, shared_clock):
    def reboot(meanwhile="true"):
        lab.shell("pve1", f"qm shutdown 101; {meanwhile}; qm start 101")
        booted_at = shared_clock.now() + 90
        lab.wait_until(lambda: shared_clock.now() > booted_at)

    lab.reset("template-clones")
    with_photo(lab, "kube-1")
    lab.shell("kube-1", "mkdir -p /etc/netplan")
    lab.shell("kube-1", "echo 'network: {ethernets: {ens19: {addresses: [10.9.9.9/24]}}}' > /etc/netplan/60-nas.yaml")
    reboot("qm set 101 --net1 virtio,bridge=vmbr0")
    home = quick_start(None, "")
    home.env.unlink()
    home.adopt(K3S_EXISTING_NODE_IP=address(lab, "kube-1"))
    before = (address(lab, "kube-1"), member(lab, "kube-1"))

    paste(home, list_commands(home.must("doctor").out))
    reboot()

    assert (address(lab, "kube-1"), member(lab, "kube-1")) == before
    assert "10.9.9.0/24 dev ens19" in lab.shell("kube-1", "ip route")

    home.must("rebuild", "kube-1", "--yes")

    home.must("status")
    assert (address(lab, "kube-1"), member(lab, "kube-1")) == before
    assert "10.9.9.0/24 dev eth1" in lab.shell("kube-1", "ip route")


def test_undo_of_a_conversion_does_not_run_the_vendor_snippet_on_the_old_os_again(lab, quick_start, shared_clock):
    lab.reset("template-clones")
    lab.shell(
        "pve2", "echo '{runcmd: [echo snippet > /etc/app.conf], bootcmd: [date]}' > /var/lib/vz/snippets/app.yaml"
    )
    options = "--cicustom vendor=local:snippets/app.yaml --delete ciupgrade"
    lab.shell("pve2", f"qm shutdown 103; qm set 103 {options} --searchdomain lan; qm start 103")
    wait_until(shared_clock, shared_clock.now() + 200)
    assert lab.shell("kube-2", "cat /etc/app.conf; echo owner > /etc/app.conf; sync") == "snippet\n"
    home = quick_start(None, "", VM_NAME_1="kube-1", VM_NAME_2="kube-2", VM_NAME_3="kube-3", CLOUD_USER="ops")
    home.must("rebuild", "kube-2", "--yes")

    home.must("undo", "kube-2", "--yes")

    wait_until(shared_clock, shared_clock.now() + 200)
    assert lab.shell("kube-2", "cat /etc/app.conf") == "owner\n"


@pytest.mark.parametrize("kind", ["user", "vendor"])
def test_snippet_does_not_format_the_extra_disk_again(lab, joined_home, kind):
    home = joined_home(servers=1)
    lab.shell("pve3", f"qm set {home.vmid('pve3')} --scsi1 vmdata:20")
    edit_snippet(lab, "pve3", lambda text: f"{text}- mkfs.ext4 -q /dev/sdb\n")
    lab.shell(AGENT, "mkfs.ext4 -q /dev/sdb; echo '/dev/sdb /mnt ext4 defaults,nofail 0 2' >> /etc/fstab; mount /mnt")
    lab.shell(AGENT, "echo precious > /mnt/photo; sync")
    cicustom = vm_on(lab, "pve3")[1]["config"]["cicustom"].replace("user=", f"{kind}=")
    lab.shell("pve3", f"qm set {home.vmid('pve3')} --cicustom {cicustom}")

    run = home.laptop("rebuild", AGENT, "--yes")

    assert (run.exit_code, "is left out, because it names a disk" in run.text) == (0, True), run.text
    assert lab.shell(AGENT, "cat /mnt/photo") == "precious\n"
    home.must("undo", AGENT, "--yes")
    assert (vm_on(lab, "pve3")[1]["config"]["cicustom"], lab.shell(AGENT, "cat /mnt/photo")) == (cicustom, "precious\n")


@with_sparse_polling
def test_server_with_one_disk_is_rebuilt_during_an_unfinished_rollback(lab, homelab):
    lab.reset("earlier-script", servers=1)
    with_photo(lab, SERVER)
    before = member(lab, SERVER)[-1]
    homelab()
    homelab("backup")
    with killed_at_command("--cluster-reset"):
        homelab("restore", "--rollback", "latest", "--yes")
    vmid = vm_on(lab, "pve1")[0]
    lab.lasting_fault("broken-system", vm=SERVER)
    lab.shell("pve1", f"qm shutdown {vmid}; qm start {vmid}")

    for words in (("rebuild", SERVER), ("restore", "--rollback", "latest")):
        run = homelab(*words, "--yes")
        assert run.exit_code == 0, run.text

    assert (member(lab, SERVER)[-1], len(ready_members(lab))) == (before, 3)

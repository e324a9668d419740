"""A check that is killed during a rebuild costs neither k3s nor its data."""

from support.scenarios.world import ALL_MEMBERS, ready_members, system_disk, vm_on

DROP_INS = "/etc/systemd/system/k3s.service.d"
VOLUME = "/var/lib/rancher/k3s/storage/pvc-1"


def kill(lab, command, times):
    lab.fault("on", do="error", command=command, status=137, text="", times=times)


def test_only_server_keeps_k3s_if_the_check_for_its_data_is_killed(lab, homelab):
    name = "k3s-vm-pve1"
    lab.reset("self-founded", servers=1)
    lab.shell(name, f"mkdir -p {DROP_INS}; printf '[Service]\\nEnvironment=OWN=1\\n' > {DROP_INS}/proxy.conf")
    kill(lab, "ls */homelab/data/var/lib/rancher/k3s", times=2)

    failed = homelab("--replace", name)
    run = homelab()

    assert "ls exited with code 137" in failed.text
    assert run.exit_code == 0, run.text
    assert lab.shell(name, "systemctl is-active k3s").strip() == "active"
    assert "OWN=1" in lab.shell(name, f"cat {DROP_INS}/proxy.conf")


def test_rebuild_that_may_lose_data_does_not_give_it_up_because_a_check_is_killed(lab, homelab):
    name = "k3s-vm-pve3"
    lab.reset("healthy", disks=1)
    lab.shell(name, f"mkdir -p {VOLUME}; echo kept > {VOLUME}/photo")
    old_disk = system_disk(vm_on(lab, "pve3")[1])
    kill(lab, "ls */k3s-killall.sh", times=0)

    failed = homelab("--replace", name, "--allow-data-loss", name)

    assert (failed.exit_code, system_disk(vm_on(lab, "pve3")[1])) == (3, old_disk), failed.text

    lab.clear_faults()
    run = homelab("--replace", name, "--allow-data-loss", name)

    assert (run.exit_code, ready_members(lab)) == (0, ALL_MEMBERS), run.text
    assert lab.shell(name, f"cat {VOLUME}/photo").strip() == "kept"

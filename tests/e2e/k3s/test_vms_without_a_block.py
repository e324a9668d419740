"""Commands respect the k3s nodes and the copies of VMs that `.env` does not describe."""

from support.scenarios.world import NAME, assert_untouched, ready_members, vm_on


def test_deleting_a_running_copy_is_refused_and_keeps_the_node_of_the_original(lab, homelab):
    lab.reset("healthy")
    smbios = vm_on(lab, "pve3")[1]["config"]["smbios1"]
    lab.shell("pve2", f"qm create 150 --name copy --memory 512 --smbios1 {smbios}; qm start 150")
    before = lab.snapshot()

    run = homelab("delete-vm", "pve2", "150", "--yes", "--force")

    assert (run.exit_code, "qm destroy 150" in run.err) == (1, True), run.text
    assert NAME in ready_members(lab)
    assert_untouched(lab, before)


def test_stop_names_the_server_that_remains_on_the_host_instead_of_clearing_its_reboot(lab, homelab):
    lab.reset("healthy", where="vm")
    lab.shell("pve1", "qm set 100 --name renamed")

    run = homelab("stop", "pve1")

    assert run.exit_code == 0, run.text
    assert "k3s-server" in run.out
    assert "Kubernetes API" in run.out
    assert "You can now reboot" not in run.out

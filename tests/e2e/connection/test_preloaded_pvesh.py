"""Reads over SSH use a preloaded pvesh. unit/clients/proxmox/test_pvesh_reader.py has the details."""


def test_run_over_ssh_preloads_pvesh(lab, homelab):
    lab.reset("healthy")

    run = homelab("--via", "ssh", "--verbose")

    assert run.exit_code == 0, run.text
    assert "pvesh get /cluster/resources" in run.text
    assert "pvesh cannot be preloaded" not in run.text

"""The manual's recipe for a second cluster on the same host, from the same laptop."""

from support.scenarios.one_host import NO_BLOCKS, identities


def test_second_cluster_with_its_own_file_and_state_leaves_the_first_one_alone(lab, quick_start):
    home = quick_start()
    first_vms, first_settings = identities(lab), home.env.read_text()
    folder = home.laptop_home / "lab"
    folder.mkdir()
    block = {"NODE_1": "pve1", "NODE_HOST_1": lab.network.node(1), "STORAGE_1": "local-lvm"}
    own = {"VM_NAME_TEMPLATE": "lab-{node}", "VMID_1": "200", "BACKUP_DIR": str(folder / "backups")}
    lab.write_env(folder / ".env", **NO_BLOCKS | block | own, K3S_EXISTING_NODE_IP=None)
    shell = {"HOMELAB_ENV": str(folder / ".env"), "XDG_STATE_HOME": str(folder / "state")}

    home.must("create-cluster", **shell)

    clusters = sorted(sorted(cluster["nodes"]) for cluster in lab.snapshot()["k3s"])
    assert clusters == [sorted(first_vms), ["lab-pve1"]]
    assert identities(lab).items() > first_vms.items()
    assert home.env.read_text() == first_settings
    assert [run.exit_code for run in (home.laptop("status"), home.laptop("status", **shell), *home.tick())] == [0, 0, 0]

"""`init` on another machine, for a setup that homelab created earlier."""

from support.scenarios.world import change, vm_on

DROP_INS = "/etc/rancher/k3s/config.yaml.d"


def test_rediscovered_setup_does_not_announce_new_vms(lab, homelab):
    lab.reset("self-founded")
    environment = lab.env_before_init
    del environment["VM_DISK_SIZE"]

    run = homelab.without_file(environment, "--env", "new.env", "init", lab.network.node(1), "--yes")

    assert run.exit_code == 0, run.text
    assert "Next, create the VMs" not in run.out
    assert "homelab already manages VMs on this cluster." in run.out
    assert run.out.endswith("new.env status\n")
    assert "_ARGS" not in run.text
    assert "VM_DISK_SIZE" not in (homelab.home / "new.env").read_text()


def test_settings_come_from_the_own_cluster_without_showing_secrets_and_unread_ones_are_named(lab, homelab, tmp_path):
    lab.reset("healthy")
    for node, line in (("pve1", "disable+: [traefik]"), ("pve2", "etcd-s3-secret-key: hunter22")):
        lab.shell(f"k3s-vm-{node}", f"mkdir -p {DROP_INS}; echo '{line}' > {DROP_INS}/zz-homelab-args.yaml")
    virtual_ip = "\n\nhomelab: virtual IP {}, router ID 7, not set up yet"
    other_cluster = f"homelab: member of k3s cluster {'a' * 12}{virtual_ip.format('10.0.0.8')}"
    change(lab, vm_on(lab, "pve1")[0], name="a-test-server", description=other_cluster)
    vmid, vm = vm_on(lab, "pve2")
    change(lab, vmid, description=vm["config"]["description"] + virtual_ip.format("10.0.0.9"))
    lab.shell("k3s-vm-pve3", "systemctl stop qemu-guest-agent")
    file = tmp_path / "new.env"

    run = homelab.without_file(lab.env_before_init, "--env", str(file), "init", lab.network.node(1), "--yes", "-v")

    assert run.exit_code == 0, run.text
    lines = file.read_text().replace("'", "").splitlines()
    assert {"K3S_VIP=10.0.0.9", "K3S_SERVER_ARGS=--etcd-s3-secret-key=hunter22"} <= set(lines)
    assert "hunter22" not in run.text
    assert "Cannot read K3S_AGENT_ARGS" in run.text


def test_existing_vm_of_an_added_host_keeps_dhcp_beside_static_addresses(lab, homelab, tmp_path):
    lab.reset("healthy")
    without_pve3 = {key: None for key in lab.env if key.endswith("_3")}
    static = f"ip={lab.network.outside(201)}/16,gw={lab.network.node(1)}"
    file = lab.write_env(tmp_path / "old.env", CLOUD_IP_CONFIG_1=static, **without_pve3)

    run = homelab.without_file({}, "--env", str(file), "init", "--yes")

    assert "NODE_3=pve3" in file.read_text(), run.text
    assert "CLOUD_IP_CONFIG_3" not in file.read_text()

"""homelab follows the user's ssh_config to reach a node, as ssh does."""

import pytest

from support.scenarios.world import ONLY_PVE3, work_on

CONFIGS = {
    "no-proxy-for-this-node": "Host {node}\n  ProxyCommand none\nHost {node}\n  ProxyJump {nowhere}\n",
    "condition-with-an-equals-sign": "Match host={node}\n  HostName {node}\nHost {node}\n  HostName {nowhere}\n",
    "file-that-is-included-for-another-machine": "Host elsewhere\n  Include {others}\n",
}


@pytest.mark.parametrize("config", CONFIGS.values(), ids=CONFIGS)
def test_node_is_reached_as_ssh_config_says(lab, homelab, config):
    words = {"node": lab.env["NODE_HOST_3"], "nowhere": lab.network.outside(99), "others": homelab.home / "others"}
    words["others"].write_text("Host {node}\n  HostName {nowhere}\n".format(**words))
    folder = homelab.home / ".ssh"
    folder.mkdir(mode=0o700)
    (folder / "config").write_text(config.format(**words))

    run = homelab("plan", "--via", "ssh", **ONLY_PVE3)

    assert run.exit_code == 0, run.text


def test_unknown_host_keys_are_accepted_if_ssh_config_allows_it(lab, homelab):
    folder = homelab.home / ".ssh"
    folder.mkdir(mode=0o700)
    (folder / "config").write_text("StrictHostKeyChecking No\n")

    run = homelab("plan", "--via", "ssh", SSH_KNOWN_HOSTS=None, **ONLY_PVE3)

    assert run.exit_code == 0, run.text
    assert lab.env["NODE_HOST_3"] in (folder / "known_hosts").read_text()


def test_ssh_config_that_ssh_refuses_is_named_with_its_line_before_a_vm_is_created(lab, homelab, via):
    folder = homelab.home / ".ssh"
    folder.mkdir(mode=0o700)
    (folder / "config").write_text("Host *\n  Prot 2222\n")

    run = homelab("--via", via, **ONLY_PVE3)

    assert run.exit_code == 1, run.text
    assert f"ssh rejected its configuration: {folder}/config: line 2: Bad configuration option: prot" in run.err
    assert work_on(lab) == []


def test_run_with_nothing_to_do_does_not_ask_ssh_for_its_configuration(lab, homelab):
    lab.reset("healthy")
    ssh = homelab.home / "bin" / "ssh"
    ssh.parent.mkdir()
    ssh.write_text(f"#!/bin/sh\ntouch {homelab.home}/started\n")
    ssh.chmod(0o755)

    run = homelab.with_file(lab.write_env(homelab.home / "lab.env"), {"PATH": f"{ssh.parent}:/usr/bin:/bin"})

    assert run.exit_code == 0, run.text
    assert not (homelab.home / "started").exists()


def test_proxy_that_makes_no_connection_is_named_with_its_own_reason(lab, homelab):
    folder = homelab.home / ".ssh"
    folder.mkdir(mode=0o700)
    (folder / "config").write_text("ProxyCommand echo the VPN is off >&2; false\n")

    run = homelab("doctor", "--via", "ssh", **ONLY_PVE3)

    node = f"root@{lab.env['NODE_HOST_3']}"
    why = "cannot connect through the ProxyCommand or ProxyJump in ssh_config: the VPN is off"
    assert f"SSH to {node}:{lab.env['SSH_PORT']}: {why}" in run.out
    assert f"  ssh -i {lab.env['SSH_KEY_PATH']} -p {lab.env['SSH_PORT']} " in run.out

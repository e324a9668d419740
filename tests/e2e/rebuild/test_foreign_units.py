"""k3s units that other tools have written: other names, no killall script, and a server's address as a flag."""

import shlex

import pytest

from support.scenarios.on_real_linux import paste_ssh_lines
from support.scenarios.world import all_ready, ready_members, until_not_ready

UNITS = "/etc/systemd/system"
VOLUME = "/var/lib/rancher/k3s/storage/pvc-1"
AGENT = "kube-3"


@pytest.fixture
def run(lab, homelab):
    def run(*words, exit_code=0, **keys):
        unknown = ("CLOUD_USER", "K3S_EXISTING_NODE_IP", "VM_DISK_SIZE")
        environment = {key: value for key, value in lab.env_before_init.items() if key not in unknown}
        result = homelab.without_file(environment | keys, "--env", str(homelab.home / "new.env"), *words)
        assert result.exit_code == exit_code, result.text
        return result

    return run


def adopt(lab, run, layout, **options):
    lab.reset("template-clones", layout=layout, **options)
    run("init", lab.network.node(1), "--adopt", "--yes")
    lab.shell(AGENT, f"mkdir -p {VOLUME}; echo kept > {VOLUME}/photo")


def assert_one_agent(lab, unit_text):
    assert lab.shell(AGENT, f"ls {UNITS}/k3s*.service").split() == [f"{UNITS}/k3s-agent.service"]
    assert lab.shell(AGENT, f"cat {UNITS}/k3s-agent.service {VOLUME}/photo") == f"{unit_text}kept\n"
    assert lab.shell(AGENT, "systemctl is-enabled k3s-agent; systemctl is-active k3s-agent") == "enabled\nactive\n"


def test_other_name_is_refused_before_any_write_and_the_printed_commands_cure_that(lab, run):
    adopt(lab, run, "techno-tim")
    unit = lab.shell(AGENT, f"cat {UNITS}/k3s-node.service")
    writes = list(lab.writes)

    refusals = [
        run("plan", exit_code=3, K3S_AGENT_ARGS="--node-label=a=b"),
        run("plan", "rebuild", AGENT, exit_code=3),
        run("rebuild", AGENT, "--yes", exit_code=3),
        run("data-disk", AGENT, "--dry-run", exit_code=3),
        run("data-disk", AGENT, exit_code=3),
    ]

    assert all("runs as k3s-node.service" in refusal.text for refusal in refusals)
    assert lab.writes == writes

    assert paste_ssh_lines(lab, AGENT, refusals[-1].text) == 2
    lab.wait_until(lambda: lab.shell(AGENT, "systemctl is-active k3s-agent | cat") == "active\n")
    run("data-disk", AGENT)

    assert_one_agent(lab, unit)


def test_unit_of_a_broken_os_is_renamed_on_the_new_one(lab, run):
    adopt(lab, run, "techno-tim")
    unit = lab.shell(AGENT, f"cat {UNITS}/k3s-node.service")
    lab.fault("broken-system", vm=AGENT)
    lab.shell("pve3", "qm stop 105")
    until_not_ready(lab, AGENT)

    run("rebuild", AGENT, "--yes", VM_START_TIMEOUT="120")

    assert_one_agent(lab, unit)


def test_new_os_keeps_the_usual_unit_and_disables_another_that_starts_k3s(lab, run):
    adopt(lab, run, "k3s-ansible")
    unit = lab.shell(AGENT, f"cat {UNITS}/k3s-agent.service")
    watchdog = "[Service]\nExecStart=/bin/sh -c 'pgrep k3s || exec k3s agent'\n[Install]\nWantedBy=multi-user.target"
    lab.shell(AGENT, f"echo {shlex.quote(watchdog)} > {UNITS}/k3s-watchdog.service; systemctl enable k3s-watchdog")
    lab.fault("broken-system", vm=AGENT)
    lab.shell("pve3", "qm stop 105")
    until_not_ready(lab, AGENT)

    rebuild = run("rebuild", AGENT, "--yes", VM_START_TIMEOUT="120")

    assert "disabled k3s-watchdog.service" in rebuild.text
    assert lab.shell(AGENT, f"cat {UNITS}/k3s-agent.service") == unit
    assert lab.shell(AGENT, "systemctl is-enabled k3s-agent k3s-watchdog | cat") == "enabled\ndisabled\n"
    assert all_ready(lab)


def test_deleted_node_gets_no_second_agent_beside_a_wrapper_script_or_a_unit_that_only_root_may_read(lab, run):
    adopt(lab, run, "techno-tim")
    path = f"{UNITS}/k3s-node.service"
    lab.shell(AGENT, f"mv {path} /root/unit; printf '[Service]\\nExecStart=/opt/start.sh\\n' > {path}")
    lab.shell("kube-1", f"kubectl delete node {AGENT}")

    assert "no systemd unit that runs k3s" in run("run", AGENT, exit_code=3).text

    lab.shell(AGENT, f"mv /root/unit {path}; chmod 600 {path}")
    run("run", AGENT)

    assert lab.shell(AGENT, f"ls {UNITS}/k3s*.service").split() == [path]
    assert AGENT in ready_members(lab)


def test_agent_called_k3s_is_started_rejoined_and_converted_without_a_rename(lab, run):
    adopt(lab, run, "xanmanning")
    lab.shell(AGENT, "systemctl stop k3s")
    until_not_ready(lab, AGENT)
    run()

    lab.shell(AGENT, "systemctl stop k3s")
    lab.shell("kube-1", f"kubectl delete node {AGENT}")
    run()
    run("data-disk", AGENT)

    assert all_ready(lab)
    assert lab.shell(AGENT, f"ls {UNITS}/k3s*.service").split() == [f"{UNITS}/k3s.service"]


def test_rollback_asks_for_the_rename_and_replaces_the_address_of_a_former_server(lab, homelab, run):
    adopt(lab, run, "xanmanning", servers=2)
    unit = lab.shell("kube-2", f"cat {UNITS}/k3s.service")
    outdated = unit.replace(".200.1:6443", ".200.99:6443")
    assert outdated != unit
    lab.shell("kube-2", f"printf '{outdated}' > {UNITS}/k3s.service")
    run("backup")
    rollback = ("restore", "--rollback", str(next(homelab.home.rglob("homelab-*.tar.gz"))), "--yes")

    assert paste_ssh_lines(lab, AGENT, run(*rollback, "--dry-run", exit_code=1).text) == 1
    run(*rollback)

    assert all_ready(lab)
    assert lab.shell("kube-2", f"cat {UNITS}/k3s.service") == unit

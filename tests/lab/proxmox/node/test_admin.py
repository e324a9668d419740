"""Diagnostic commands that an administrator runs on a node over SSH."""

from __future__ import annotations

import json

import paramiko

from pvelab.lab import Lab


def typed(lab: Lab, line: str, node: str = "pve1") -> tuple[int, str]:
    """Run a line as root on a node, and return its exit code and combined output."""
    number = [one.name for one in lab.spec.nodes].index(node) + 1
    with paramiko.SSHClient() as client:
        client.load_host_keys(lab.env["SSH_KNOWN_HOSTS"])
        key = lab.env["SSH_KEY_PATH"]
        address, port = lab.network.node(number), int(lab.env["SSH_PORT"])
        client.connect(address, port, "root", key_filename=key, allow_agent=False, look_for_keys=False)
        _, out, err = client.exec_command(line, timeout=20)
        text = out.read().decode() + err.read().decode()
        return out.channel.recv_exit_status(), text


def test_every_member_finds_its_own_directory_in_the_shared_one(lab: Lab) -> None:
    lab.reset("healthy")
    assert typed(lab, "ls /etc/pve/qemu-server")[1] == "100.conf\n"
    assert typed(lab, "ls /etc/pve/local/qemu-server", "pve3")[1] == "102.conf\n"
    assert typed(lab, "echo hi > /etc/pve/note; rm /etc/pve/note; echo hi > /etc/pve/note")[0] == 0
    assert typed(lab, "cat /etc/pve/note", "pve3") == (0, "hi\n")
    assert typed(lab, "grep -c ring0_addr /etc/pve/corosync.conf")[1] == "3\n"


def test_a_node_reports_its_links_and_what_the_emulator_does_not_have(lab: Lab) -> None:
    shown = {one["ifname"]: one for one in json.loads(typed(lab, "ip -j a")[1])}
    assert shown.keys() >= {"lo", "eno1", "vmbr0"}
    assert shown["eno1"]["master"] == "vmbr0"
    assert shown["vmbr0"]["addr_info"][0]["local"] == lab.network.node(1)
    assert typed(lab, "ip route") == (1, 'Object "route" is unknown, try "ip help".\n')
    for name in ("top", "free"):
        assert typed(lab, name) == (127, f"sh: 1: {name}: not found\n")
    assert typed(lab, "journalctl") == (
        1,
        "journalctl: only -u UNIT [--since @UNIX_TIME] [-o cat] [-n LINES] is known here\n",
    )
    assert typed(lab, "pvecm") == (
        255,
        "pvelab implements only `pvecm expected VOTES`, `pvecm delnode NODE` and `pvecm updatecerts`\n",
    )


def test_pvesh_asks_other_members_over_ssh(lab: Lab) -> None:
    lab.reset("healthy")
    assert json.loads(typed(lab, "pvesh get /nodes/pve3/qemu/102/config --output-format json")[1])["name"]
    code, said = typed(lab, "pvesh get /nodes/pve3/qemu/999/config --output-format json")
    assert code == 2
    assert said == "proxy handler failed: Configuration file 'nodes/pve3/qemu-server/999.conf' does not exist\n"
    lab.fault("node-down", node="pve3")
    code, said = typed(lab, "pvesh get /nodes/pve3/qemu")
    assert (code, said.splitlines()[0]) == (
        255,
        f"proxy handler failed: ssh: connect to host {lab.network.node(3)} port 22: No route to host",
    )

"""k3s units that another tool has written: how they are found, what they rule out, and their --server flag."""

import re
import shlex
from unittest.mock import Mock

import pytest

from homelab.errors import NodeFailed
from homelab.guest.files.k3s_files import unit_settings
from homelab.k3s_manager.backup.read_node import Allowance, read_node_files
from homelab.k3s_manager.cluster.k3s_config import merge_settings, role_of_unit
from homelab.k3s_manager.cluster.server import K3sServer
from homelab.k3s_manager.membership.unit_server import replace_dead_server
from homelab.k3s_manager.service import install, obstacles
from homelab.k3s_manager.service.stop import KILLALL
from homelab.k3s_manager.service.units import build_rename_commands, find_units
from homelab.model.settings import Role
from support.clock import START, SteppingClock
from support.fake_shell import FileShell, done
from unit.contexts import context

ETC = "/etc/systemd/system"
LIB = "/usr/lib/systemd/system"
AGENT = "[Service]\nEnvironmentFile=-/etc/default/%N\nExecStart=/usr/local/bin/k3s agent --node-ip 192.0.2.7\n"
SERVER = AGENT.replace("agent", "server")
NODE_UNIT = f"{ETC}/k3s-node.service"
AGENT_UNIT = f"{ETC}/k3s-agent.service"
URL = "https://mirror.example/install.sh"


def machine(texts, off=()):
    """Return a machine with these files. Its units are enabled and active, except for those in `off`."""

    def files_of(unit):
        return [path for path in texts if f"/{unit.removesuffix('.service')}.service" in path]

    def respond(line, _stdin):
        match shlex.split(line.removeprefix("sudo -n ")):
            case ["systemctl", "cat", unit]:
                return done("".join(f"# {path}\n{texts[path]}\n" for path in files_of(unit)))
            case ["systemctl", "show", _, _, *units]:
                blocks = (f"Id={unit}\nLoadState=loaded\nActiveState=active" for unit in filter(files_of, units))
                return done("\n\n".join(blocks))
            case ["systemctl", "is-enabled", unit]:
                return done("disabled", exit_code=1) if unit.removesuffix(".service") in off else done("enabled")
            case ["systemctl", "is-active", unit]:
                return done("inactive", exit_code=3) if unit in off else done("active")
            case ["systemctl", "daemon-reload"]:
                return done()
        return None

    shell = FileShell(respond)
    for path, text in texts.items():
        shell.files.provide(path, text.encode(), mode=0o644)
    return shell


@pytest.mark.parametrize(
    ("unit", "role"),
    [
        ("ExecStart=/usr/local/bin/k3s agent --server https://server:6443", Role.AGENT),
        ("ExecStart=/usr/local/bin/k3s \\\n    server \\\n\t'--disable-agent' \\\n", Role.SERVER),
        ("  ExecStart = /opt/bin/k3s \\\r\n 'agent'\r\n", Role.AGENT),
        ("ExecStart=/usr/local/bin/k3s-v1.34.1+k3s1 --debug --data-dir /srv/agent server", Role.SERVER),
        ("ExecStart=/bin/sh -c 'exec k3s agent'", Role.AGENT),
        ("ExecStart=/usr/local/bin/k3s server\nExecStart=\nExecStart=/usr/local/bin/k3s agent", Role.AGENT),
        ("ExecStart=-/usr/bin/env GOGC=50 nice -n -5 taskset -c 0-3 k3s agent", Role.AGENT),
        ("ExecStart=/bin/bash -e -c '. /etc/proxy && GOGC=50 /opt/k3s server --node-label \"a=b c\"'", Role.SERVER),
        ("ExecStart=/bin/sh -c 'while true; do k3s agent; done'", Role.AGENT),
        ("Type=oneshot\nRemainAfterExit=yes\nExecStart=/bin/sh -c 'nohup k3s agent &'", Role.AGENT),
        ("ExecStart=/usr/local/bin/k3s \\\n# server \\\n agent", Role.AGENT),
        ("Type=oneshot\nExecStart=/usr/local/bin/k3s server --cluster-reset", None),
        ('ExecStart=/usr/bin/curl -s -d "k3s server is alive" https://push.example', None),
        ('ExecStart=/usr/bin/curl -s -d "done; k3s server is alive" https://push.example', None),
        ("ExecStart=/bin/sh -c 'pgrep -f \"/usr/local/bin/k3s server\" || systemctl restart k3s'", None),
        ("ExecStart=/bin/sh -c 'sleep 60; echo k3s agent is up'", None),
        ("ExecStart=/usr/bin/pgrep -fc 'k3s server'", None),
        ("ExecStart=/usr/bin/nice /usr/bin/logger k3s server is up", None),
        ("ExecStart=/usr/local/bin/watch-k3s server", None),
        ("ExecStart=/usr/bin/docker run rancher/k3s server", None),
        ("ExecStart=/usr/local/bin/k3s kubectl drain server", None),
        ("ExecStart=/usr/local/bin/k3s-killall.sh", None),
        ("#ExecStart=/usr/local/bin/k3s server", None),
    ],
)
def test_role_is_what_the_unit_runs(unit, role):
    assert role_of_unit(unit) is role


@pytest.mark.parametrize(
    ("texts", "off", "counts"),
    [
        pytest.param({AGENT_UNIT: AGENT}, (), (0, 0, 0), id="usual"),
        pytest.param({NODE_UNIT: AGENT}, (), (1, 1, 1), id="another name"),
        pytest.param({NODE_UNIT: AGENT}, ["k3s-node"], (1, 1, 1), id="disabled"),
        pytest.param({f"{ETC}/k3s.service": AGENT}, (), (0, 1, 1), id="agent called k3s"),
        pytest.param({f"{LIB}/k3s.service": SERVER}, (), (1, 0, 1), id="not in /etc"),
        pytest.param({NODE_UNIT: AGENT, AGENT_UNIT: AGENT}, (), (1, 1, 1), id="second agent"),
        pytest.param({NODE_UNIT: AGENT, AGENT_UNIT: AGENT}, ["k3s-node"], (0, 0, 0), id="leftover"),
        pytest.param({NODE_UNIT: AGENT, AGENT_UNIT: AGENT}, ["k3s-node", "k3s-agent"], (0, 0, 0), id="both disabled"),
        pytest.param({f"{ETC}/snap.service": "ExecStart=/bin/k3s etcd-snapshot save"}, (), (0, 0, 0), id="a job"),
        pytest.param({f"{ETC}/k3s@.service": AGENT}, (), (0, 0, 0), id="template"),
        pytest.param({"/var/lib/rancher/k3s/agent/server-ca.crt": ""}, (), (1, 0, 1), id="data without a unit"),
        pytest.param({}, (), (0, 0, 0), id="uninstalled"),
    ],
)
def test_obstacles_to_a_move_to_an_upgrade_and_in_all(texts, off, counts):
    shell = machine({KILLALL: "", **texts}, off)

    to_move = obstacles.list_obstacles(shell, "a", URL, needs=obstacles.Need.MOVE)
    to_upgrade = obstacles.list_obstacles(shell, "a", needs=obstacles.Need.USUAL_NAME)

    assert (len(to_move), len(to_upgrade), len(obstacles.list_obstacles(shell, "a", URL))) == counts


@pytest.mark.parametrize(
    "text",
    [
        "ExecStart=/usr/local/bin/k3s server \\\n#  --disable traefik \\\n  --config /opt/k3s.yaml\n",
        "ExecStart=/usr/local/bin/k3s server \\\n\t; we don't want --log /old\n  --config /opt/k3s.yaml \\\n\n",
        "ExecStart=/usr/local/bin/k3s server \\\r\n# --config /old \\\r\n  --config /opt/k3s.yaml\r\n",
        "# the next line counts \\\nExecStart=/usr/local/bin/k3s server --config /opt/k3s.yaml \\",
    ],
)
def test_comment_among_the_flags_is_skipped_by_homelab_and_by_the_program_in_the_vm(text):
    assert merge_settings({}, text) == {"config": "/opt/k3s.yaml"}
    assert [setting for setting in unit_settings(text) if setting[0]] == [("config", "/opt/k3s.yaml")]


@pytest.mark.parametrize(
    ("usual", "text"),
    [(f"{ETC}/k3s.service", SERVER), (f"{LIB}/k3s.service", SERVER), (AGENT_UNIT, "ExecStart=/opt/wrapper\n")],
)
def test_no_rename_is_offered_beside_a_usual_unit_that_is_in_use(usual, text):
    shell = machine({usual: text, NODE_UNIT: SERVER})

    (problem,) = obstacles.list_obstacles(shell, "a", needs=obstacles.Need.USUAL_NAME)

    assert problem.what == "a has two k3s units"
    assert re.findall(r"sudo (\w+ \w+)", problem.cure) == ["systemctl cat"]


def test_rename_keeps_what_systemd_finds_by_name_and_saves_a_second_agent():
    texts = {NODE_UNIT: AGENT, f"{NODE_UNIT}.d/my proxy.conf": "", "/etc/default/k3s-node": "", AGENT_UNIT: AGENT}
    shell = machine(texts, off=["k3s-agent"])

    commands = build_rename_commands(shell, *find_units(shell))

    assert [argv[2:] for argv in commands if argv[0] == "cp"] == [
        [f"{NODE_UNIT}.d/my proxy.conf", f"{AGENT_UNIT}.d"],
        ["/etc/default/k3s-node", "/etc/default/k3s-agent"],
        [AGENT_UNIT, f"{AGENT_UNIT}.replaced"],
    ]


def test_rename_does_not_start_a_server_that_is_kept_off():
    shell = machine({NODE_UNIT: SERVER}, off=["k3s-node"])

    commands = build_rename_commands(shell, *find_units(shell))

    assert commands[1:] == [["mv", NODE_UNIT, f"{ETC}/k3s.service"], ["systemctl", "daemon-reload"]]


@pytest.mark.parametrize("name", ["k3s", "k3s-node", "kube"])
def test_agent_of_any_name_is_inspected_and_backed_up(name):
    shell = machine({f"{ETC}/{name}.service": AGENT, f"/etc/default/{name}": "HTTP_PROXY=proxy\n"})

    local = install.inspect_k3s(shell, "a")
    saved, gaps = read_node_files(K3sServer.on(shell), "a", Allowance(9, 999), is_server=False)

    assert (local.unit, local.role) == (name, Role.AGENT)
    assert (saved.settings(), saved.variables()) == ({"node-ip": "192.0.2.7"}, {"HTTP_PROXY": "proxy"})
    assert gaps == saved.unexpected_paths() == []


def test_backup_admits_that_it_has_found_no_unit():
    _, gaps = read_node_files(K3sServer.on(machine({})), "a", Allowance(9, 999), is_server=False)

    assert gaps == ["the command-line flags of k3s on a (no systemd unit runs it)"]


@pytest.mark.parametrize("texts", [{NODE_UNIT: SERVER}, {NODE_UNIT: AGENT, AGENT_UNIT: AGENT}])
def test_misnamed_server_or_one_of_two_agents_is_not_joined(texts):
    with pytest.raises(NodeFailed, match=r"runs as k3s-node\.service"):
        install.inspect_k3s(machine(texts, off=["k3s-agent"]), "a")


OLD_URL = "https://192.0.2.1:6443"
NEW_URL = "https://192.0.2.2:6443"


@pytest.mark.parametrize("flag", ["--server {}", "--server={}", "-s {}", "\\\n\t'--server' \\\n\t'{}' \\\n"])
def test_address_of_a_former_server_is_replaced_in_a_file_that_stays_readable(flag):
    drop_in = f"{AGENT_UNIT}.d/override.conf"
    text = f"ExecStart=\nExecStart=/usr/local/bin/k3s agent {flag}"
    shell = machine({AGENT_UNIT: AGENT, drop_in: text.format(OLD_URL)})

    replace_dead_server(context(None, clock=SteppingClock()), shell, "k3s-agent", NEW_URL, Mock(return_value=False))

    assert (shell.files.read(drop_in).decode(), shell.files.entry(drop_in).mode) == (text.format(NEW_URL), 0o644)
    assert shell.commands[-1].endswith("daemon-reload")


@pytest.mark.parametrize(("url", "silent_s"), [(OLD_URL, 0), (OLD_URL, 60), ("${URL}", 999)])
def test_virtual_address_that_returns_and_a_variable_are_kept(url, silent_s):
    text = f"ExecStart=/usr/local/bin/k3s agent --server {url}"
    shell = machine({AGENT_UNIT: text})
    clock = SteppingClock()

    replace_dead_server(
        context(None, clock=clock), shell, "k3s-agent", NEW_URL, lambda *_: clock.now() >= START + silent_s
    )

    assert shell.files.read(AGENT_UNIT).decode() == text

"""The drop-in for K3S_SERVER_ARGS and K3S_AGENT_ARGS, the checks of its flags, and clusters without flannel."""

from __future__ import annotations

import json

import pytest
import yaml

from homelab.clients.ssh.files import SudoRunner
from homelab.config.k3s_args import server_args
from homelab.errors import Misunderstood, NodeFailed
from homelab.k3s_manager.cluster import k3s_config
from homelab.k3s_manager.cluster.cni import mark_nodes_awaiting_cni
from homelab.k3s_manager.cluster.parsers import parse_nodes
from homelab.k3s_manager.flags import args_file
from homelab.k3s_manager.service.stop import CILIUM_SCRIPT, KILLALL, prepare_stop_commands
from homelab.model.settings import Role
from pvelab.k3s.help import help_text
from support.fake_shell import FakeShell, done
from unit.builders import k3s_node

OLD_HELP = """\
OPTIONS:
   --config FILE, -c FILE     (config) Load configuration from FILE (default: "/etc/rancher/k3s/config.yaml")
   --debug                    (logging) Turn on debug logs [$K3S_DEBUG]
   -v value                   (logging) Number for the log level verbosity (default: 0)
   --image-service-endpoint value  (agent/runtime) If not specified, defaults to --container-runtime-endpoint.
"""
"""The layout of urfave/cli v1, which older releases use."""


def test_lists_extend_config_yaml_and_networks_replace_it() -> None:
    flags = server_args("--tls-san b --cluster-cidr 10.1.0.0/16,fd00::/56 --write-kubeconfig-mode 0644 --debug=false")

    settings = args_file.merge({"tls-san": ["a"], "cluster-cidr": "10.52.0.0/16", "node-label": ["zone=1"]}, flags)

    assert settings == {
        "tls-san": ["a", "b"],
        "cluster-cidr": "10.1.0.0/16,fd00::/56",
        "node-label": ["zone=1", f"homelab/k3s-args={args_file.digest_of(flags)}"],
        "write-kubeconfig-mode": "0644",
        "debug": False,
    }
    assert args_file.parse(args_file.render(flags)) == flags
    assert k3s_config.running_digest(k3s_node("a", settings=settings)) == args_file.digest_of(flags)


def test_value_stays_text_in_the_file() -> None:
    value = 'a: "b" #c\\ \u00e9'

    assert yaml.safe_load(args_file.render((args_file.Flag("log", value),)))["log"] == value


def test_digest_ignores_the_spelling_and_the_order_of_different_flags() -> None:
    first, same, other = (
        args_file.digest_of(server_args(text))
        for text in ("--debug --disable traefik,servicelb", "--disable=traefik --debug --disable servicelb", "--debug")
    )

    assert first == same != other


def test_help_of_older_releases_is_read() -> None:
    known = args_file.parse_help(OLD_HELP)

    assert known == {"config": True, "c": True, "debug": False, "v": True, "image-service-endpoint": True}


@pytest.mark.parametrize(
    ("role", "text", "message"),
    [
        (Role.SERVER, "--tls-sans a", "Did you mean --tls-san?"),
        (Role.SERVER, "--xyzzy", "has no flag --xyzzy"),
        (Role.SERVER, "--flannel-backend --debug", "--flannel-backend needs a value"),
        (Role.SERVER, "--secrets-encryption yes", "takes no value"),
        (Role.AGENT, "--tls-san a", "move it to K3S_SERVER_ARGS"),
    ],
)
def test_flag_is_checked_against_the_help_of_its_role(role: Role, text: str, message: str) -> None:
    shell = FakeShell(lambda *_: done(help_text(role.value)))
    args_file.check_names(
        shell, "vm", Role.AGENT, server_args("--kubelet-arg a=b -v 2 --debug=false --airgap-extra-registry a")
    )

    with pytest.raises(NodeFailed) as caught:
        args_file.check_names(shell, "vm", role, server_args(text))

    assert message in f"{caught.value.why} {caught.value.cure}"


def test_enabling_secrets_encryption_points_to_the_procedure_of_k3s() -> None:
    encrypted = args_file.merge({}, server_args("--secrets-encryption"))

    assert "docs.k3s.io/cli/secrets-encrypt" in args_file.find_conflict({}, encrypted, []).cure
    assert args_file.find_conflict({"secrets-encryption": True}, encrypted, []) is None


def test_unreadable_help_does_not_accept_the_flags() -> None:
    shell = FakeShell(lambda *_: done(stderr="no space left on device", exit_code=1))

    with pytest.raises(Misunderstood, match="no space left"):
        args_file.check_names(shell, "vm", Role.SERVER, server_args("--debug"))


def test_help_without_any_output_does_not_accept_the_flags() -> None:
    with pytest.raises(Misunderstood) as caught:
        args_file.check_names(FakeShell(lambda *_: done()), "vm", Role.SERVER, server_args("--debug"))

    assert caught.value.why == "`k3s server --help` printed no list of flags on vm"


@pytest.mark.parametrize(
    ("text", "outside", "why"),
    [
        ("--service-cidr 10.9.0.0/16", {}, "--service-cidr from 10.43.0.0/16 to 10.9.0.0/16"),
        ("--flannel-backend none", {"flannel-backend": "none"}, "from vxlan to none"),
        ("--cluster-dns 10.43.0.11", {}, "--cluster-dns"),
        ("--cluster-domain home", {}, "--cluster-domain"),
        ("--secrets-encryption", {}, "from false to true"),
        ("--disable servicelb", {}, "outside would differ"),
        ("--disable servicelb", None, "outside may differ"),
        ("--disable servicelb", {"disable": "servicelb"}, ""),
        ("--flannel-backend vxlan --secrets-encryption=false --cluster-cidr 10.42.0.0/16", {}, ""),
        ("--tls-san a --kubelet-arg a=b --write-kubeconfig-mode 644", None, ""),
    ],
)
def test_fixed_and_shared_settings_conflict(text: str, outside: dict[str, object] | None, why: str) -> None:
    after = args_file.merge({}, server_args(text))

    conflict = args_file.find_conflict({}, after, [k3s_node("outside", settings=outside)])

    assert why in conflict.why if conflict and why else (conflict, why) == (None, "")


@pytest.mark.parametrize(
    ("backend", "is_other_ready", "awaits_cni"), [("none", False, True), ("none", True, False), ("vxlan", False, False)]
)
def test_node_waits_for_a_cni_only_while_the_cluster_has_none(
    backend: str, is_other_ready: bool, awaits_cni: bool
) -> None:
    nodes = [
        k3s_node("a", is_ready=False),
        k3s_node(
            "b", is_ready=is_other_ready, settings=args_file.merge({}, server_args(f"--flannel-backend {backend}"))
        ),
    ]

    first, second = mark_nodes_awaiting_cni(nodes, {"a"})

    assert (first.is_ready, first.awaits_cni, second) == (awaits_cni, awaits_cni, nodes[1])


@pytest.mark.parametrize(
    ("label", "conditions", "annotations", "awaits_cni"),
    [
        ("homelab/k3s-args=abc", [], {}, True),
        ("zone=1", [], {}, False),
        (
            "homelab/k3s-args=abc",
            [{"type": "NetworkUnavailable", "status": "False", "reason": "CiliumIsUp"}],
            {},
            False,
        ),
        ("homelab/k3s-args=abc", [], {"projectcalico.org/IPv4Address": "192.0.2.1/24"}, False),
    ],
    ids=["new", "created-without-the-keys", "cilium", "calico"],
)
def test_only_node_is_not_ready_if_its_cni_is_broken(
    label: str, conditions: list[dict[str, str]], annotations: dict[str, str], awaits_cni: bool
) -> None:
    arguments = json.dumps(["server", "--flannel-backend", "none", "--node-label", label])
    no_network = {"type": "Ready", "status": "False", "message": "reason:NetworkPluginNotReady"}
    item = {
        "metadata": {
            "name": "a",
            "annotations": {"k3s.io/node-args": arguments, "k3s.io/node-env": "{}", **annotations},
        },
        "status": {
            "nodeInfo": {"kubeletVersion": "v1.33.5+k3s1", "systemUUID": "uuid"},
            "conditions": [no_network, *conditions],
        },
    }

    (node,) = parse_nodes(json.dumps({"items": [item]}), "a")

    assert (node.is_ready, node.awaits_cni) == (awaits_cni, awaits_cni)


@pytest.mark.parametrize("has_cilium", [True, False])
def test_cilium_is_removed_just_before_killall(has_cilium: bool) -> None:
    missing = done(stderr="ls: cannot access 'x': No such file or directory", exit_code=2)
    shell = FakeShell(lambda line, _: missing if "cilium_host" in line and not has_cilium else done())

    commands = prepare_stop_commands(SudoRunner(shell), ["k3s"])

    assert commands[3:] == [["sh", CILIUM_SCRIPT]] * has_cilium + [[KILLALL]]
    assert (b"ip link delete cilium_host" in b"".join(shell.inputs)) == has_cilium

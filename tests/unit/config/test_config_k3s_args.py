"""K3S_SERVER_ARGS and K3S_AGENT_ARGS accept k3s flags in the forms in which people paste them."""

from __future__ import annotations

from pathlib import Path

import pytest

from homelab import config
from homelab.config.k3s_args import MAX_LENGTH, agent_args, server_args
from homelab.config.parsers import BadValue
from homelab.errors import ConfigError
from homelab.model.k3s_args import Flag
from homelab.model.settings import Config, Step, Via

BOTH = (Flag("disable", "traefik"), Flag("disable", "servicelb"))


def load(tmp_path: Path, lines: str) -> Config:
    path = tmp_path / ".env"
    path.write_bytes(f"NODE_1=pve\n{lines}\nSTORAGE_1=local-lvm\n".encode())
    return config.load(path, Via.SSH, {})


@pytest.mark.parametrize(
    "value",
    [
        "--disable traefik --disable servicelb",
        "--disable=traefik   --disable=servicelb # for MetalLB",
        "--disable traefik,servicelb",
        "--disable traefik, servicelb",
        "--disable 'traefik' --disable=\"servicelb\" --disable traefik",
        '"server --disable traefik --disable servicelb"',
        "sudo k3s server -disable traefik -disable servicelb",
        "--disable traefik \\\n  --disable servicelb",
        "\\\r\n  --disable \\\r\n  traefik \\\r\n  # --debug \\\r\n  --disable=servicelb \\",
        "--disable traefik # no ingress\n--disable=servicelb",
        '"--disable traefik \\\n  --disable servicelb"',
        "'\n\t--disable traefik\n\t# --debug\n\t--disable servicelb\n'",
        "\u201c\u2013disable traefik \u2014disable servicelb\u201d",
        "\u2011\u2011disable\u00a0\u2018traefik\u2019 --dis\u00adable=\u201cservicelb\u201d\u200b",
    ],
)
def test_pasted_forms_give_the_same_flags(tmp_path: Path, value: str) -> None:
    settings = load(tmp_path, f"K3S_SERVER_ARGS={value}")

    assert settings.k3s.server_args == BOTH
    assert (settings.nodes[0].storage, settings.warnings) == ("local-lvm", ())


@pytest.mark.parametrize(
    ("text", "flags"),
    [
        ("agent --debug --selinux=False --docker True", [("debug", "true"), ("selinux", "false"), ("docker", "true")]),
        ("-v 2 -l /var/log/k3s.log", [("v", "2"), ("log", "/var/log/k3s.log")]),
        ("--kubelet-arg --max-pods=200", [("kubelet-arg", "--max-pods=200")]),
        ("--kubelet-arg=eviction-hard=a<5%,b<1Gi", [("kubelet-arg", "eviction-hard=a<5%,b<1Gi")]),
        ("--etcd-snapshot-schedule-cron '0 */6 * * *'", [("etcd-snapshot-schedule-cron", "0 */6 * * *")]),
        ("--etcd-s3-secret-key 'a$b`c'", [("etcd-s3-secret-key", "a$b`c")]),
        ("--etcd-s3-secret-key 'a #b\\ c'", [("etcd-s3-secret-key", "a #b\\ c")]),
        ("--root=/mnt/k3s --debug", [("root", "/mnt/k3s"), ("debug", "true")]),
        ("/usr/local/bin/k3s agent --root=/k3s", [("root", "/k3s")]),
        ("--node-label a=b,c=d, e", [("node-label", "a=b"), ("node-label", "c=d"), ("node-label", "e")]),
        (
            "--node-taint a=b:NoExecute,x.io/c:NoSchedule",
            [("node-taint", "a=b:NoExecute"), ("node-taint", "x.io/c:NoSchedule")],
        ),
        ("--bind-address 0.0.0.0 --disable my-app", [("bind-address", "0.0.0.0"), ("disable", "my-app")]),
    ],
)
def test_values_are_kept_as_written(text: str, flags: list[tuple[str, str]]) -> None:
    assert list(agent_args(text)) == flags


@pytest.mark.parametrize(
    ("text", "why", "wanted"),
    [
        ("-t abc", "--token is not allowed", "without --token"),
        ("--server https://x:6443", "--server is not allowed", "K3S_SERVER_URL"),
        ("--node-ip=192.0.2.1", "an address of its own", "CLOUD_IP_CONFIG_n"),
        ("--data-dir=/mnt/k3s", "--data-dir is not allowed", "without --data-dir"),
        ("--tls-sans a --tls-sans b", "several values", "--tls-san if you meant"),
        ("--node-name a", "a name of its own", "VM_NAME_n"),
        ("--disable traefik servicelb", "the word after the value of --disable is not a flag", "k3s flags"),
        ("disable: traefik", "the first word is not a flag", "k3s flags"),
        ("--debug ; reboot", "is not a flag", "k3s flags"),
        ("--tls-san $(hostname)", "no shell expands it", "the value itself"),
        ("--tls-san <FIXED_IP>", "placeholder", "the value itself"),
        ("--disable --debug", "--disable has no value", "a value after --disable"),
        ("--disable=", "--disable has no value", "a value after --disable"),
        ("--disable treafik", "does not have", "--disable traefik"),
        ("--disable kube-proxy", "does not have", "--disable-kube-proxy"),
        ("--snapshotter a --snapshotter b", "several values", "only one"),
        ("--tls-san 'a", "closing quote", "k3s flags"),
        ("--debug\x07", "invisible", "type them"),
        ("agent --debug", "starts with `agent`", "K3S_AGENT_ARGS"),
        ("curl -sfL https://get.k3s.io | sh -s - --debug", "install command", "only the flags"),
        ("-" * (MAX_LENGTH + 1), "longer than", "k3s flags"),
    ],
    ids=lambda value: value[:30],
)
def test_bad_value_is_rejected_with_the_fix(text: str, why: str, wanted: str) -> None:
    with pytest.raises(BadValue) as caught:
        server_args(text)

    assert why in caught.value.why
    assert wanted in caught.value.wanted


@pytest.mark.parametrize("flag", ["--etcd-s3-access-key", "--vpn-auth", "--token", "-t", "--etcd-s3-secretkey"])
def test_error_does_not_show_a_secret(tmp_path: Path, flag: str) -> None:
    with pytest.raises(ConfigError) as caught:
        load(tmp_path, f"K3S_SERVER_ARGS={flag} hunter2 hunter3")

    assert "hunter" not in repr(caught.value.problems)


@pytest.mark.parametrize(
    ("text", "advice"),
    [
        ("--node-label a=b,node-role.kubernetes.io/worker=true", "kubectl label node"),
        ("--node-label node-restriction.kubernetes.io/x=1", "K3S_LABELS_n"),
        ("--node-label a.k8s.io/x=1", "K3S_LABELS_n"),
        ("--node-label a=b --node-label a=c", "the same label twice"),
        ("--node-label 'site=living room'", "a label value"),
        ("--node-taint gpu=true", "key=value:effect"),
        ("--cluster-cidr 10.52.0.0", "not a network"),
        ("--no-deploy traefik", "with --disable instead"),
        ("--no-deploy traefik --no-deploy servicelb", "with --disable instead"),
        ("--etcd-snapshot-dir=$HOME/k3s", "no shell expands it"),
        ("etcd-snapshot-dir=/mnt/k3s --debug", "the first word is not a flag"),
    ],
)
def test_flag_that_cannot_work_blocks_only_the_steps_that_use_it(tmp_path: Path, text: str, advice: str) -> None:
    settings = load(tmp_path, f"K3S_SERVER_ARGS={text}")

    (notice,) = settings.notices
    assert notice.what == "K3S_SERVER_ARGS cannot be used"
    assert advice in notice.why + notice.cure
    assert set(filter(settings.find_blocker, Step)) == {Step.NEW_CLUSTER, Step.SERVER_FLAGS}


@pytest.mark.parametrize("flag", ["--cluster-cidr 10.52.0.0/33", "--service-cidr pods/16"])
def test_malformed_network_is_rejected(flag):
    with pytest.raises(BadValue) as refused:
        server_args(flag)

    assert "not a network" in refused.value.why

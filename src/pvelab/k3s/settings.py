"""The settings of k3s, from the unit's flags, the environment, and config.yaml with its drop-ins."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

import yaml

from pvelab.guest import cached_yaml
from pvelab.k3s.help import is_server_flag

if TYPE_CHECKING:
    from pvelab.shell.files import FileSystem

CONFIG_FILE = "/etc/rancher/k3s/config.yaml"
REGISTRIES_FILE = "/etc/rancher/k3s/registries.yaml"
DATA_FOLDER = "/var/lib/rancher/k3s"
_SWITCH = re.compile(
    r"disable-(?!servicelb$)[\w-]+|embedded-registry|flannel-(external-ip|ipv6-masq)|secrets-encryption"
)
_SHARED = re.compile(
    r"(cluster|service)-cidr|cluster-(dns|domain)|egress-selector-mode|flannel-backend|secrets-encryption-provider"
)
"""These and the switches, which take no value, are what all servers must have alike."""
_OTHER_SWITCH = re.compile(
    r"cluster-init|debug|enable-pprof|etcd-(disable-snapshots|expose-metrics|s3|s3-insecure|s3-skip-ssl-verify)"
    r"|etcd-snapshot-compress|prefer-bundled-bin|protect-kernel-defaults|selinux|supervisor-metrics|with-node-id"
)
_OTHER = re.compile(
    r"(agent-)?token(-file)?|server|data-dir|config|node-[\w-]+|tls-san|disable|write-kubeconfig(-mode|-group)?"
    r"|(kube-[\w-]+|kubelet|etcd)-arg|datastore-(endpoint|cafile|certfile|keyfile)|etcd-(s3|snapshot)-[\w-]+"
    r"|default-local-storage-path|service(-node-port-range|lb-namespace)|system-default-registry|private-registry"
    r"|(bind|advertise)-address|flannel-(iface|conf|cni-conf)|vpn-auth(-file)?|resolv-conf|helm-job-image"
    r"|cluster-reset-restore-path"
)
"""Further settings of a server, with and without a value."""
_FOR_AGENTS = re.compile(
    r"disable-(kube-proxy|network-policy)|egress-selector-mode|embedded-registry|flannel-(external-ip|ipv6-masq)"
    r"|supervisor-metrics|system-default-registry"
)
_SHORT = {"c": "config", "d": "data-dir", "t": "token", "s": "server", "i": "node-ip", "o": "write-kubeconfig"}
_ENVIRONMENT = {
    "K3S_DATA_DIR": "data-dir",
    "K3S_DATASTORE_ENDPOINT": "datastore-endpoint",
    "K3S_SYSTEM_DEFAULT_REGISTRY": "system-default-registry",
    "K3S_VPN_AUTH": "vpn-auth",
    "K3S_URL": "server",
    "K3S_TOKEN": "token",
    "K3S_TOKEN_FILE": "token-file",
    "K3S_AGENT_TOKEN": "agent-token",
    "K3S_AGENT_TOKEN_FILE": "agent-token-file",
    "K3S_NODE_NAME": "node-name",
    "K3S_CLUSTER_INIT": "cluster-init",
}
_OWN_LABELS = ("topology.kubernetes.io/zone", "topology.kubernetes.io/region", "kubernetes.io/hostname")
_OWN_DOMAINS = ("node.kubernetes.io", "kubelet.kubernetes.io")
"""With which a kubelet may label its Node, although the name is reserved."""


_SECRETS = ("token", "agent-token", "datastore-endpoint", "etcd-s3-access-key", "etcd-s3-secret-key", "vpn-auth")
_MASK = "********"
_MASKED_VARIABLES = ("K3S_TOKEN", "K3S_AGENT_TOKEN", "K3S_DATASTORE_ENDPOINT", "K3S_VPN_AUTH")
_MISTYPED = ("event-tll", "max-pod")
"""The API server and the kubelet accept any flag but these."""
_NAMED_FILE = re.compile(r"[\w-]*(?:file|config)=(/.+)")


class SettingsProblem(Exception):
    """A configuration error with which k3s exits at startup."""


@dataclass(frozen=True, slots=True)
class Settings:
    """The settings that the emulated k3s supports."""

    server: str
    token: str
    agent_token: str
    node_name: str
    data_dir: str
    kubeconfig_mode: int
    is_cluster_init: bool
    labels: Mapping[str, str]
    taints: tuple[str, ...]
    tls_sans: tuple[str, ...]
    critical: Mapping[str, str]
    for_agents: tuple[str, ...] = ()
    """The flags that an agent fetches from this server when it starts."""
    node_ip: str = ""
    flannel_interface: str = ""
    datastore_endpoint: str = ""
    is_saved_to_s3: bool = False
    is_saved_compressed: bool = False
    snapshot_folder: str = ""
    """Empty for the default location in the data directory."""
    restore_path: str = ""
    """The snapshot that a reset is to restore."""
    storage_path: str = ""
    """Where the volumes of local-path lie, on every node."""
    disabled: frozenset[str] = frozenset()
    """The packaged components that are not deployed."""
    missing_file: str = ""
    """A file that the API server is configured to read, but that does not exist."""
    unknown_apiserver_flag: str = ""
    unknown_kubelet_flag: str = ""
    passed_on: Mapping[str, Sequence[str]] = field(default_factory=dict)
    """The arguments for the components, by the flag that passes them on, such as `kubelet-arg`."""
    unknown: tuple[str, ...] = ()
    """The unknown keys in the files, which a server skips with a warning."""
    arguments: tuple[str, ...] = ()
    """Flags with their values, as k3s notes them on its Node: from files first, then from the command line."""


def read_settings(files: FileSystem, hostname: str, argv: Sequence[str], env: Mapping[str, str]) -> Settings:
    """Join all sources: flags win over files, these over the environment. Raises SettingsProblem.

    Source: k3s, pkg/configfilearg/parser.go puts what files say before the flags of the command line, as flags.
    """
    values = {flag: [env[name]] for name, flag in _ENVIRONMENT.items() if env.get(name)}
    given = _from_flags(argv)
    found = _from_files(files, env.get("K3S_CONFIG_FILE") or _one(given, "config") or CONFIG_FILE)
    values |= found | given
    values |= {name: [*found[name], *given[name]] for name in found.keys() & given.keys() if _is_list(name)}
    registries = _one(values, "private-registry") or REGISTRIES_FILE
    if files.is_file(registries):
        _document(registries, files.read(registries))  # the real k3s retries for ever instead of exiting
    labels = dict(label.partition("=")[::2] for label in values.get("node-label", []))
    _refuse_labels(labels)
    data_dir = _one(values, "data-dir") or DATA_FOLDER
    named = (_NAMED_FILE.fullmatch(text) for text in values.get("kube-apiserver-arg", []))
    return Settings(
        server=_one(values, "server").rstrip("/"),
        token=_secret(files, values, "token"),
        agent_token=_secret(files, values, "agent-token"),
        node_name=(_one(values, "node-name") or hostname).lower(),
        data_dir=data_dir,
        kubeconfig_mode=int(_one(values, "write-kubeconfig-mode") or "600", 8),
        is_cluster_init=_one(values, "cluster-init") == "true",
        labels=labels,
        taints=tuple(values.get("node-taint", [])),
        tls_sans=tuple(san for text in values.get("tls-san", []) for san in text.split(",")),
        critical=_critical(values),
        for_agents=_for_agents(values),
        node_ip=_one(values, "node-ip").partition(",")[0],
        flannel_interface=_one(values, "flannel-iface"),
        datastore_endpoint=_one(values, "datastore-endpoint"),
        is_saved_to_s3=_one(values, "etcd-s3") == "true",
        is_saved_compressed=_one(values, "etcd-snapshot-compress") == "true",
        snapshot_folder=_one(values, "etcd-snapshot-dir"),
        restore_path=_one(values, "cluster-reset-restore-path"),
        storage_path=_one(values, "default-local-storage-path") or f"{data_dir}/storage",
        disabled=frozenset(_disabled(values)),
        missing_file=next((found[1] for found in named if found and not files.exists(found[1])), ""),
        unknown_apiserver_flag=_find_mistyped(values.get("kube-apiserver-arg", [])),
        unknown_kubelet_flag=_find_mistyped(values.get("kubelet-arg", [])),
        passed_on={name: texts for name, texts in values.items() if name.endswith("-arg")},
        unknown=tuple(name for name in found if not _is_known(name)),
        arguments=tuple(_masked([*_flat(found), *_flat(given)])),
    )


def shown_variables(env: Mapping[str, str]) -> dict[str, str]:
    """The environment as k3s notes it on its Node. Source: k3s, pkg/nodeconfig/nodeconfig.go."""
    shown = {name: value for name, value in env.items() if name.startswith("K3S_")}
    return shown | {name: _MASK for name in _MASKED_VARIABLES if name in shown}


def _find_mistyped(flags: Sequence[str]) -> str:
    names = (flag.lstrip("-").partition("=")[0] for flag in flags)
    return next((name for name in names if name in _MISTYPED), "")


def _flat(values: Mapping[str, list[str]]) -> list[str]:
    return [word for name, texts in values.items() for text in texts for word in (f"--{name}", text)]


def _masked(words: list[str]) -> list[str]:
    secrets = {f"--{name}" for name in _SECRETS}
    return [_MASK if before in secrets else word for before, word in zip(["", *words], words, strict=False)]


def _is_known(name: str) -> bool:
    return is_server_flag(name) or any(kind.fullmatch(name) for kind in (_SWITCH, _OTHER_SWITCH, _SHARED, _OTHER))


def _is_list(name: str) -> bool:
    return name.endswith("-arg") or name in ("disable", "tls-san", "node-label", "node-taint")


def _disabled(values: Mapping[str, list[str]]) -> set[str]:
    return {name for text in values.get("disable", []) for name in text.split(",")}


def _critical(values: Mapping[str, list[str]]) -> dict[str, str]:
    """Return the settings that must match on all servers, by their names in the log. Source: CriticalControlArgs."""
    shared = [name for name in values if _SHARED.fullmatch(name) or _SWITCH.fullmatch(name)]
    found = {name: ",".join(values[name]) for name in shared if values[name] != ["false"]}
    return found | ({"disable-service-lb": "true"} if "servicelb" in _disabled(values) else {})


def _for_agents(values: Mapping[str, list[str]]) -> tuple[str, ...]:
    names = sorted(name for name in values if _FOR_AGENTS.fullmatch(name) and values[name] != ["false"])
    return tuple(f"--{name}={_one(values, name)}".removesuffix("=true") for name in names)


def _from_files(files: FileSystem, config: str) -> dict[str, list[str]]:
    folder = f"{config}.d"
    dropped = files.names(folder) if files.is_folder(folder) else []
    paths = [config, *(f"{folder}/{name}" for name in dropped if name.lower().endswith((".yaml", ".yml")))]
    values: dict[str, list[str]] = {}
    for path in paths:
        if files.is_file(path):
            for name, given in _document(path, files.read(path)).items():
                if name.endswith("+"):
                    values[name[:-1]] = [*values.get(name[:-1], []), *given]
                else:
                    values[name] = given
    return values


def _document(path: str, content: bytes) -> dict[str, list[str]]:
    try:
        document = cached_yaml.safe_load(content)
    except yaml.YAMLError as problem:
        line = str(problem).splitlines()[0]
        raise SettingsProblem(f"failed to load config file {path}: yaml: {line}") from problem
    if document is None:
        return {}
    if not isinstance(document, dict):
        raise SettingsProblem(f"failed to load config file {path}: yaml: unmarshal errors")
    return {str(name): _texts(value) for name, value in document.items()}


def _texts(value: object) -> list[str]:
    if isinstance(value, list):
        return [str(one) for one in value]
    if isinstance(value, bool):
        return ["true" if value else "false"]
    return [str(value)]


def _from_flags(argv: Sequence[str]) -> dict[str, list[str]]:
    found: dict[str, list[str]] = {}
    left = list(argv)
    while left:
        name, equals, value = left.pop(0).removeprefix("-").removeprefix("-").partition("=")
        name = _SHORT.get(name, name)
        if _SWITCH.fullmatch(name) or _OTHER_SWITCH.fullmatch(name):
            found[name] = [value or "true"]
        elif not (_SHARED.fullmatch(name) or _OTHER.fullmatch(name)):
            raise SettingsProblem(f"flag provided but not defined: -{name}")
        elif equals or left:
            found.setdefault(name, []).append(value if equals else left.pop(0))
        else:
            raise SettingsProblem(f"flag needs an argument: -{name}")
    return found


def _one(values: Mapping[str, list[str]], name: str) -> str:
    return values.get(name, [""])[-1]


def _secret(files: FileSystem, values: Mapping[str, list[str]], name: str) -> str:
    """Read a secret, preferring its file if one is set. Source: k3s, pkg/cli/agent/agent.go."""
    path = _one(values, f"{name}-file")
    if not path:
        return _one(values, name)
    if not files.is_file(path):
        raise SettingsProblem(f"open {path}: no such file or directory")
    return files.read(path).decode().strip()


def _refuse_labels(labels: Mapping[str, str]) -> None:
    domains = {name: name.rpartition("/")[0] for name in labels if name not in _OWN_LABELS}
    reserved = [name for name, domain in domains.items() if domain.endswith(("kubernetes.io", "k8s.io"))]
    refused = sorted(name for name in reserved if not domains[name].endswith(_OWN_DOMAINS))
    if refused:
        text = "unknown 'kubernetes.io' or 'k8s.io' labels specified with --node-labels"
        raise SettingsProblem(f"{text}: [{' '.join(refused)}]")

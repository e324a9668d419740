"""Reads how k3s is configured, as k3s does it, and tells which settings all members or servers of a cluster share."""

from __future__ import annotations

import re
import shlex
from collections.abc import Callable, Iterable, Mapping, Sequence
from types import MappingProxyType

import yaml

from homelab.errors import Misunderstood

Settings = dict[str, object]
"""By the name of the flag, without dashes. A flag that can be repeated has a list."""

CURE = "correct that file on the server"
DATA_DIR = "data-dir"
DATA_FOLDER = "/var/lib/rancher/k3s"
"""The default of data-dir."""
SNAPSHOT_DIR = "etcd-snapshot-dir"
DATASTORE = "datastore-endpoint"
STORAGE_PATH = "default-local-storage-path"
CONFIG_FILE = "/etc/rancher/k3s/config.yaml"
LISTS = frozenset({"airgap-extra-registry", "cluster-cidr", "cluster-dns", "disable", "service-cidr", "tls-san"})
"""The flags that can be repeated, beside those whose names end with -arg."""
SHORT_NAMES: Mapping[str, str] = MappingProxyType(
    {"c": "config", "d": DATA_DIR, "i": "node-ip", "o": "write-kubeconfig", "s": "server", "t": "token"}
)
VARIABLES: Mapping[str, str] = MappingProxyType(
    {
        "AWS_ACCESS_KEY_ID": "etcd-s3-access-key",
        "AWS_SECRET_ACCESS_KEY": "etcd-s3-secret-key",
        "AWS_SESSION_TOKEN": "etcd-s3-session-token",
        "K3S_CONFIG_FILE": "config",
        "K3S_DATA_DIR": DATA_DIR,
        "K3S_DATASTORE_CAFILE": "datastore-cafile",
        "K3S_DATASTORE_CERTFILE": "datastore-certfile",
        "K3S_DATASTORE_ENDPOINT": DATASTORE,
        "K3S_DATASTORE_KEYFILE": "datastore-keyfile",
        "K3S_SYSTEM_DEFAULT_REGISTRY": "system-default-registry",
        "K3S_VPN_AUTH": "vpn-auth",
        "K3S_VPN_AUTH_FILE": "vpn-auth-file",
    }
)
"""Environment variables with the flags that they stand for. Source: k3s, pkg/cli/cmds."""
UNPACKED = re.compile(r"/data/[^/]+$")
"""The folder into which k3s unpacks itself. Earlier releases set K3S_DATA_DIR to it."""
SECRETS = frozenset(
    {DATASTORE, "etcd-s3-access-key", "etcd-s3-secret-key", "etcd-s3-session-token", "vpn-auth"}  # beside tokens
)

# --- reading ----------------------------------------------------------------------------------------------------------


def read_settings(
    unit: str, text_of: Callable[[str], str | None], names_in: Callable[[str], Iterable[str]], where: str
) -> Settings:
    """All settings of the server `where`. `text_of` reads one of its files, None if there is none."""
    variables = environment(unit, [text_of(path) or "" for path in environment_files(unit)])
    config = config_file(unit, variables)
    drop_ins = [name for name in names_in(f"{config}.d") if name.endswith((".yaml", ".yml"))]
    paths = [config, *(f"{config}.d/{name}" for name in sorted(drop_ins))]
    files = {f"{where}: {path}": text for path in paths if (text := text_of(path)) is not None}
    return settings_of(files, unit, variables)


def settings_of(files: Mapping[str, str], unit: str, variables: Mapping[str, str] = MappingProxyType({})) -> Settings:
    """All settings of a server. `files` are its config files by path, `unit` is the systemd unit with its drop-ins.

    They are merged as k3s does it, which puts the files' settings before the flags of the unit: a later file replaces
    a key, or extends its list if it is written `key+`. Flags replace values from files, but lists are joined. An
    environment variable counts only if neither has the setting.
    """
    found: Settings = {flag: variables[name] for name, flag in VARIABLES.items() if variables.get(name)}
    for path, text in files.items():
        for key, value in document(path, text).items():
            name = SHORT_NAMES.get(key.removesuffix("+"), key.removesuffix("+"))
            found[name] = [*_listed(found.get(name)), *_listed(value)] if key.endswith("+") else value
    for key, value in _flags(_command(unit)).items():
        found[key] = list(dict.fromkeys([*_listed(found.get(key)), *_listed(value)])) if _is_list(key) else value
    return found


def running_settings(arguments: Sequence[str], variables: Mapping[str, str]) -> Settings:
    """The settings that a Node shows in its annotations, with secrets masked."""
    found = {flag: variables[name] for name, flag in VARIABLES.items() if variables.get(name)}
    if UNPACKED.search(found.get(DATA_DIR, "")):
        del found[DATA_DIR]
    return {**found, **_flags(arguments)}


def data_folder(settings: Mapping[str, object]) -> str:
    """Where a server with these settings keeps its data."""
    return str(settings.get(DATA_DIR) or DATA_FOLDER).rstrip("/")


def document(path: str, text: str) -> Settings:
    """Parse a k3s config file. Errors name only the line number, since the file may hold tokens."""
    try:
        found = yaml.safe_load(text) or {}
    except (yaml.YAMLError, ValueError, RecursionError) as error:
        mark = error.problem_mark if isinstance(error, yaml.MarkedYAMLError) else None
        why = f"line {mark.line + 1} is not YAML" if mark else "it is not YAML"
        raise Misunderstood(f"{path} is not understood", why, CURE) from None
    if not isinstance(found, dict):
        raise Misunderstood(f"{path} is not understood", "it holds no keys", CURE)
    return {str(key): value for key, value in found.items()}


def config_file(unit: str, variables: Mapping[str, str]) -> str:
    """The path of the config file that k3s reads first. Its drop-ins are in a folder of that name with `.d`."""
    return variables.get("K3S_CONFIG_FILE") or str(_flags(_command(unit)).get("config", CONFIG_FILE))


def environment_files(unit: str) -> list[str]:
    """The files with environment variables that a unit names."""
    values = _values(unit, "EnvironmentFile")
    return [value.removeprefix("-").replace("%N", "k3s").replace("%p", "k3s").strip('"') for value in values]


def environment(unit: str, files: Iterable[str]) -> dict[str, str]:
    """The variables that a unit sets, and those in the texts of its environment files, which replace them."""
    found: dict[str, str] = {}
    for text in (*_values(unit, "Environment"), *files):
        for line in text.splitlines():
            try:
                words = shlex.split(line, comments=True)
            except ValueError:
                continue  # systemd ignores such a line too
            found.update((name, value) for name, sign, value in (word.partition("=") for word in words) if sign)
    return found


def _listed(value: object) -> list[object]:
    if value is None:
        return []
    return list(value) if isinstance(value, list) else [value]


def _is_list(name: str) -> bool:
    return name in LISTS or name.endswith("-arg")


def _values(unit: str, key: str) -> list[str]:
    lines = unit.replace("\\\n", " ").splitlines()
    return [line.partition("=")[2].strip() for line in lines if line.startswith(f"{key}=")]


def _command(unit: str) -> list[str]:
    """The arguments of the last ExecStart in a unit and its drop-ins."""
    commands = [command for command in _values(unit, "ExecStart") if command]
    try:
        return shlex.split(commands[-1]) if commands else []
    except ValueError as error:
        raise Misunderstood(
            "the unit of k3s is not understood", str(error), "on that server: systemctl cat k3s"
        ) from error


def _flags(words: Sequence[str]) -> Settings:
    """The settings in a command line, given as `--key value`, `--key=value` or `--switch`."""
    found: Settings = {}
    left = list(words)
    while left:
        word = left.pop(0)
        if not word.startswith("-"):
            continue
        name, has_value, text = word.lstrip("-").partition("=")
        name = SHORT_NAMES.get(name, name)
        if not has_value:  # the value of kube-apiserver-arg and its like may begin with dashes
            text = left.pop(0) if left and (name.endswith("-arg") or not left[0].startswith("-")) else "true"
        value: object = {"true": True, "false": False}.get(text.lower(), text)
        found[name] = [*_listed(found.get(name)), value] if _is_list(name) else value
    return found


# --- sharing ----------------------------------------------------------------------------------------------------------


SHARED_BY_MEMBERS = frozenset({"flannel-cni-conf", "flannel-conf", "vpn-auth", "vpn-auth-file"})
"""What the members' network is made of: without it an agent does not reach the others either."""
NOT_SHARED = re.compile(
    # its name, its place in the cluster, and what belongs to its hardware
    r"(agent-)?token(-file)?|cluster-(init|reset.*|secret)|server|node-.+|with-node-id|flannel-iface|data-dir"
    r"|(advertise|bind)-address|advertise-port|etcd-snapshot-dir|write-kubeconfig.*"
    # what `k3s agent` has too: it concerns containers, the kubelet and the log
    r"|(kubelet|kube-proxy)-arg|docker|container-runtime-endpoint|image-.+|default-runtime|snapshotter|pause-image"
    r"|private-registry|airgap-extra-registry|disable-default-registry-endpoint|nonroot-devices|resolv-conf"
    r"|protect-kernel-defaults|selinux|lb-server-port|prefer-bundled-bin|rootless|enable-pprof"
    r"|config|debug|v|vmodule|log|l|alsologtostderr"
    # the parts of a server that another machine runs for it
    r"|disable-(agent|apiserver|controller-manager|etcd)"
)
"""Settings that a new server does not take over. All others have effects on the whole cluster, also those of releases
to come. Source: k3s, pkg/cli/cmds/server.go and agent.go."""
OWN_ADDRESS = re.compile(r"-*(advertise|bind|initial|listen)[\w-]*=.*?(?!0\.0\.0\.0|127\.)\b\d+(\.\d+){3}")
"""An argument of a component that names the address of its machine."""


def shared_by_servers(settings: Mapping[str, object]) -> Settings:
    """The settings that all servers have to share, since k3s applies those of each server to the whole cluster.

    Volumes of local-path are in the data folder if nothing else is said, on every node: that of the last server to
    start. So where it is not the usual one, its path is set.
    """
    shared: Settings = {}
    for name, value in settings.items():
        if NOT_SHARED.fullmatch(name) or name in SHARED_BY_MEMBERS or value is None:
            continue
        kept = [one for one in value if not OWN_ADDRESS.match(str(one))] if isinstance(value, list) else value
        if kept != []:
            shared[name] = kept
    if (folder := data_folder(settings)) != DATA_FOLDER:
        shared.setdefault(STORAGE_PATH, f"{folder}/storage")
    return shared


def shared_by_members(settings: Mapping[str, object]) -> Settings:
    """The settings that agents need as well as servers."""
    return {name: value for name, value in settings.items() if name in SHARED_BY_MEMBERS}


def differences(servers: Mapping[str, Mapping[str, object] | None]) -> dict[str, tuple[str, ...]]:
    """The shared settings in which these servers differ, each with those whose value is not that of the first one.

    Servers that do not show their settings are left out, and so are secrets, which are masked.
    Names for the certificate may differ, since each server adds its own. A switch that is off counts as not set.
    """
    shared = {
        name: {**shared_by_servers(found), **shared_by_members(found)}
        for name, found in servers.items()
        if found is not None
    }
    keys = sorted({key for found in shared.values() for key in found} - SECRETS - {"tls-san"})
    values = {key: {name: _comparable(found.get(key)) for name, found in shared.items()} for key in keys}
    return {
        key: tuple(name for name, value in by_server.items() if value != next(iter(by_server.values())))
        for key, by_server in values.items()
        if len(set(by_server.values())) > 1
    }


def _comparable(value: object) -> frozenset[str]:
    texts = (str(one) for one in _listed(value) if one not in (False, ""))
    return frozenset(part for text in texts for part in text.split(","))

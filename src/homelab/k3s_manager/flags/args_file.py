"""The drop-in file that holds K3S_SERVER_ARGS or K3S_AGENT_ARGS, and the checks of its flags.

The file adds a node label with a digest of the flags. k3s publishes the flags that it was started with in its Node, so
a run sees whether a node is up to date without logging in, also after a rebuild, an undo or a restore.
"""

import difflib
import hashlib
import json
import re
from collections.abc import Iterator, Mapping, Sequence
from functools import cache

import yaml

from homelab.clients.ssh.shell import Shell
from homelab.errors import Misunderstood, NodeFailed, Problem, join_hints, run_hint
from homelab.k3s_manager.cluster import k3s_config
from homelab.k3s_manager.cluster.k3s_config import DIGEST_LABEL, K3sSettings
from homelab.k3s_manager.cluster.server import K3S, K3sServer
from homelab.model import K3sNode
from homelab.model.k3s_args import NETWORK_FLAGS, Flag, Flags, is_repeatable
from homelab.model.settings import Role

GENERATED = re.compile(r"\w\w-homelab-\w+\.yaml")
"""Matches the name of each drop-in that homelab generates from `.env`."""
NAME = "zz-homelab-args.yaml"
"""k3s reads drop-ins in alphabetical order, so this one overrides the user's files."""
PATH = f"{k3s_config.CONFIG_FILE}.d/{NAME}"
HEADER = "# Written by homelab. To change these options, edit K3S_SERVER_ARGS or K3S_AGENT_ARGS in .env.\n"
HIDDEN_FLAGS = {
    Role.SERVER: ("airgap-extra-registry", "kube-cloud-controller-arg", "kube-controller-arg"),
    Role.AGENT: ("airgap-extra-registry",),
}
"""Flags that --help does not list. All take a value. Source: k3s, pkg/cli/cmds/server.go and agent.go."""
ENCRYPTION_HINT = (
    "Since v1.33.10, v1.34.6 and v1.35.3, k3s can enable secrets encryption in an existing cluster. Follow "
    "https://docs.k3s.io/cli/secrets-encrypt on the servers, and add the flag to .env afterwards."
)
HELP_TIMEOUT_S = 900
"""k3s unpacks itself before it prints its help for the first time."""
DEFAULTS: Mapping[str, str] = {
    "cluster-cidr": "10.42.0.0/16",
    "service-cidr": "10.43.0.0/16",
    "cluster-dns": "10.43.0.10",
    "cluster-domain": "cluster.local",
    "flannel-backend": "vxlan",
    "secrets-encryption": "false",
    "secrets-encryption-provider": "aescbc",
}
"""The settings that are fixed when a cluster is created, with their defaults."""


def key_of(role: Role) -> str:
    return f"K3S_{role.value.upper()}_ARGS"


# --- the file ---------------------------------------------------------------------------------------------------------


def digest_of(flags: Flags) -> str:
    """Return the digest of these flags, or "" if there are none. Only the order within one list affects it."""
    pairs = [[flag.name, flag.value] for flag in sorted(flags, key=lambda flag: flag.name)]
    return hashlib.sha256(json.dumps(pairs).encode()).hexdigest()[:12] if flags else ""


def render(flags: Flags) -> str:
    """Return the text of the drop-in, or "" if there are no flags.

    A key that ends in `+` extends the list in config.yaml. Networks replace it, since each IP family has only one.
    Values are written as JSON, so that no YAML parser takes `0644` for a number or `n` for a boolean.
    """
    if not flags:
        return ""

    values: dict[str, list[str]] = {}
    for name, value in (*flags, Flag("node-label", DIGEST_LABEL + digest_of(flags))):
        values.setdefault(name, []).append(value)

    lines = [HEADER]
    for name, items in values.items():
        if is_repeatable(name) and name not in NETWORK_FLAGS:
            lines.append(f"{name}+: {json.dumps(items, ensure_ascii=False)}\n")
        else:
            text = ",".join(items)
            lines.append(f"{name}: {text if text in ('true', 'false') else json.dumps(text, ensure_ascii=False)}\n")
    return "".join(lines)


def parse(text: str) -> Flags:
    """Return the flags in the text of a drop-in. Raises Misunderstood."""
    flags = list_flags(k3s_config.merge_settings({PATH: text}, ""))
    return tuple(flag for flag in flags if not flag.value.startswith(DIGEST_LABEL))


def merge(settings: Mapping[str, object], flags: Flags) -> K3sSettings:
    """Return the settings of a node that has `settings` in config.yaml and `flags` in the drop-in."""
    return k3s_config.merge_settings({k3s_config.CONFIG_FILE: yaml.safe_dump(dict(settings)), PATH: render(flags)}, "")


def list_flags(settings: Mapping[str, object]) -> Flags:
    """Return settings as the flags that would set them."""
    flags: list[Flag] = []
    for name, value in settings.items():
        for item in value if isinstance(value, list) else [value]:
            text = str(item).lower() if isinstance(item, bool) else str(item)
            parts = text.split(",") if name in (*NETWORK_FLAGS, "disable") else [text]
            flags += (Flag(name, part) for part in parts)
    return tuple(flags)


class SettingsReader:
    """Reads a node's k3s configuration once, and computes its settings with other drop-ins. Raises Failed."""

    def __init__(self, machine: K3sServer, unit: str) -> None:
        self._unit = unit
        self._where = machine.where
        self._read_file = cache(machine.file)
        self._list_directory = cache(machine.list_directory)

    def flags(self) -> Flags:
        """Return the flags in the node's drop-in."""
        return parse(self._read_file(PATH) or "") if NAME in self._list_directory(f"{k3s_config.CONFIG_FILE}.d") else ()

    def current(self) -> K3sSettings:
        return k3s_config.read_settings(self._unit, self._read_file, self._list_directory, self._where)

    def without_generated(self) -> K3sSettings:
        """Return the settings without any drop-in that homelab generates from `.env`."""

        def list_others(directory: str) -> list[str]:
            return [name for name in self._list_directory(directory) if not GENERATED.fullmatch(name)]

        return k3s_config.read_settings(self._unit, self._read_file, list_others, self._where)

    def with_flags(self, flags: Flags) -> K3sSettings:
        """Return the settings that the node would have with these flags in its drop-in."""

        def read_file(path: str) -> str | None:
            return render(flags) if path == PATH else self._read_file(path)

        def list_directory(directory: str) -> set[str]:
            return {*self._list_directory(directory), NAME}

        return k3s_config.read_settings(self._unit, read_file, list_directory, self._where)


# --- names ------------------------------------------------------------------------------------------------------------


def check_names(shell: Shell, name: str, role: Role, flags: Flags) -> None:
    """Raise Failed unless the k3s in the VM has all these flags. k3s itself would only log a warning."""
    if not flags:
        return
    result = shell.run([*K3S, role.value, "--help"], timeout_s=HELP_TIMEOUT_S)
    takes_value = parse_help(result.stdout)
    if result.exit_code or "token" not in takes_value:  # both roles have --token
        why = f"`k3s {role.value} --help` printed no list of flags on {name}"
        if message := result.stderr.strip()[-200:]:
            why += f": {message}"
        cure = run_hint("To see its output, run:", f"{shell.ssh_command} 'sudo k3s {role.value} --help'")
        raise Misunderstood(f"cannot check {key_of(role)}", why, cure)

    takes_value |= dict.fromkeys(HIDDEN_FLAGS[role], True)
    if hints_by_mistake := dict(find_mistakes(flags, role, takes_value)):
        list_hint = run_hint("To list the valid flags, run:", f"{shell.ssh_command} 'sudo k3s {role.value} --help'")
        cure = join_hints(*hints_by_mistake.values(), list_hint)
        raise NodeFailed(f"{key_of(role)} is invalid", "; ".join(hints_by_mistake), cure)


def parse_help(text: str) -> dict[str, bool]:
    """Return the flags in a help text, each with whether it takes a value.

    A line starts with `--token value, -t value`, `--disable value [ --disable value ]` or `--debug`.
    """
    usages = re.findall(r"^ {2,4}(-.*?)(?: {2}|\t|$)", text, re.MULTILINE)
    return {name: bool(value) for usage in usages for name, value in re.findall(r"-+([\w-]+)( \w+)?", usage)}


def find_mistakes(flags: Flags, role: Role, known: Mapping[str, bool]) -> Iterator[tuple[str, str]]:
    """Yield the reason and a hint for each flag that is unknown, lacks a value or must not have one.

    `known` maps each valid flag to whether it takes a value. A flag that was given without one has the value `true`.
    """
    for name, value in flags:
        if name not in known:
            similar = "".join(difflib.get_close_matches(name, known, 1, 0.75))
            fallback = f"If --{name} is a server flag, move it to K3S_SERVER_ARGS." if role is Role.AGENT else ""
            hint = f"Did you mean --{similar}?" if similar in known else fallback
            yield f"`k3s {role.value}` has no flag --{name}", hint
        elif known[name] and value == "true":
            yield f"--{name} needs a value", ""
        elif not known[name] and value not in ("true", "false"):
            yield f"--{name} takes no value other than true or false", ""


# --- settings that servers share --------------------------------------------------------------------------------------


def find_conflict(before: Mapping[str, object], after: K3sSettings, others: Sequence[K3sNode]) -> Problem | None:
    """Return why a server cannot go from the settings `before` to `after` while the servers `others` keep theirs.

    k3s compares its critical settings only when a server joins, and never compares the remaining settings.
    """
    what = f"cannot apply {key_of(Role.SERVER)}"
    changed = _list_differences(before, after)

    if fixed := [name for name in changed if name in DEFAULTS]:  # these are fixed when the cluster is created
        changes = (f"--{name} from {_value_of(before, name)} to {_value_of(after, name)}" for name in fixed)
        change = f"it changes {' and '.join(changes)}"
        is_about_encryption = all(name.startswith("secrets-encryption") for name in fixed)
        if is_about_encryption and _value_of(before, "secrets-encryption") == "false":
            why = f"{change}, which homelab cannot do once a cluster exists"
            return Problem(what, why, join_hints("Revert that change in .env.", ENCRYPTION_HINT))
        cure = join_hints("Revert that change in .env.", "To use the new value, create a new cluster with it.")
        return Problem(what, f"{change}, which is not possible once a cluster exists", cure)

    for server in others:
        differing = changed if server.settings is None else _list_differences(server.settings, after)
        if names := ", ".join(f"--{name}" for name in changed if name in differing):
            verb = "may" if server.settings is None else "would"
            why = (
                f"all servers must agree on {names}, and {server.name} {verb} differ, because this run cannot change it"
            )
            cure = join_hints(
                f"If {server.name} is not a VM in .env, make the same change in its {k3s_config.CONFIG_FILE} and "
                "restart k3s there. Then run again.",
                "Otherwise, make sure that its VM is running and enabled, and run again without --node.",
            )
            return Problem(what, why, cure)

    return None


def _value_of(settings: Mapping[str, object], name: str) -> str:
    """Return the value of one of the settings in DEFAULTS, or its default if it is not set."""
    return ",".join(flag.value for flag in list_flags(settings) if flag.name == name) or DEFAULTS[name]


def _list_differences(first: Mapping[str, object], second: Mapping[str, object]) -> list[str]:
    """Return the cluster-wide settings that differ. Spelling out a default is no difference."""

    def completed(settings: Mapping[str, object]) -> K3sSettings:
        return {**settings, **{name: _value_of(settings, name) for name in DEFAULTS}}

    return list(k3s_config.find_differences({"first": completed(first), "second": completed(second)}))

"""Reports the keys in `.env` that homelab does not have, and names the key that was probably meant. Pure."""

import re
from collections.abc import Collection, Iterator, Sequence
from pathlib import Path

from homelab.config.env_file import EnvLine, is_known
from homelab.config.keys import NAMES
from homelab.errors import Problem, join_hints, run_hint
from homelab.runtime.invocation import command

OWN_PREFIX = (
    r"(INSTALL_)?K3S_|(VM|CLOUD|BACKUP|RENEW|ISO|PROXMOX|PVE|HOMELAB|NOTIFY|PING)_|(NODE|NETWORK|STORAGE)_\w*\d$|--"
)
"""How a key starts if it was probably meant for homelab."""
SYNONYMS = {
    "K3S_AGENT_ARGS": r"(K3S_)?(EXTRA_)?(AGENT|WORKER)_(EXTRA_)?(ARGS|FLAGS|OPTIONS|OPTS)",
    "K3S_SERVER_ARGS": r"(INSTALL_)?K3S_(\w+_)?(ARGS|FLAGS|OPTIONS|OPTS|EXEC)"
    r"|K3S_(DISABLE|FLANNEL|TLS_SAN|KUBECONFIG_MODE)\w*"
    r"|(EXTRA_)?SERVER_ARGS|(K3S_)?(CLUSTER|POD|SERVICE)_CIDR|DISABLE_(TRAEFIK|SERVICELB)|--.*",
    "K3S_REGISTRIES_FILE": r"(K3S_)?REGISTR(Y|IES)_(FILE|YAML|CONFIG|MIRRORS?)|K3S_(PRIVATE_)?REGISTR(Y|IES)",
    "K3S_VIP": r"((K3S|KUBE|API|CLUSTER)_)*(VIP|VIRTUAL_IP|FLOATING_IP)(_ADDRESS)?",
    "K3S_SYSTEM_REPLICAS": r"K3S_(\w+_)?REPLICAS?",
    "K3S_VERSION": r"(INSTALL_)?K3S_(VERSION|RELEASE|CHANNEL)",
    "K3S_SERVER_URL": r"K3S_URL",
    "K3S_EXISTING_NODE_IP": r"K3S_(SERVER|MASTER)(S|_IPS?)?",
    "K3S_ROLE_n": r"(K3S_|VM_)?(NODE_)?ROLE",
    "K3S_LABELS_n": r"(K3S_|VM_)?(NODE_)?LABELS?",
    "K3S_TAINTS_n": r"(K3S_|VM_)?(NODE_)?TAINTS?",
    "BACKUP_RECIPIENTS": r"BACKUPS?_(ENCRYPT|AGE|GPG|PASS|KEY|PUB)\w*|ENCRYPT_BACKUPS?|AGE_RECIPIENTS?",
    "BACKUP_DIR": r"BACKUPS?_(PATH|FOLDER|DIRECTORY|LOCATION|TARGET|DEST\w*)",
    "VM_MEMORY_n": r"(VM_|NODE_)?(RAM|MEM|MEMORY)(_SIZE|_[MG]I?B)?",
    "VM_CORES_n": r"(VM_|NODE_)?(V?CPUS?|(CPU_)?CORES)",
    "VM_DISK_SIZE_n": r"(VM_|NODE_)?(DATA_)?DISK(_SIZE)?(_GI?B)?",
    "CLOUD_IP_CONFIG_n": r"(VM_|CLOUD_|STATIC_)?(IP|IP_?CONFIG|(IP_)?ADDRESS|GATEWAY|GW)",
    "NETWORK_IFACES_n": r"(VM_|NODE_|NETWORK_)?(VLAN(_ID|_TAG)?|BRIDGES?|NETWORK)",
    "NODE_HOST_n": r"(NODE|PROXMOX|PVE)_(IP|ADDRESS|HOST|URL)",
    "STORAGE_n": r"(VM|NODE|DISK)_STORAGE",
    "VM_NAME_n": r"(VM_)?HOSTNAME",
    "CLOUD_NAMESERVER": r"(VM|CLOUD)_DNS(_SERVERS?)?|(VM_)?NAMESERVERS?",
    "CLOUD_USER": r"(VM|CLOUD)_USER(NAME)?",
    "CLOUD_PASSWORD": r"(VM|CLOUD)_PASS(WORD)?",
    "VM_OPTIONS": r"VM_(TAGS|ARGS|GPU|USB|MACHINE|BIOS|BALLOON|MAC)|QM_(OPTIONS|ARGS)",
    "CLOUD_PACKAGES": r"(VM|EXTRA)_PACKAGES",
    "VM_SETUP_SCRIPT": r"(VM|SETUP|CLOUD_INIT)_SCRIPT",
    "API_TOKEN": r"(PROXMOX|PVE)_(API_)?TOKEN\w*",
    "NOTIFY_URL": r"(NTFY|NOTIFICATION)_(URL|TOPIC)",
}
"""For a key, the other names that people try, without a block number. The first match wins."""
FORMATS = {
    "BACKUP_RECIPIENTS": "It takes age or SSH public keys, and backups are not encrypted without it.",
    "CLOUD_IP_CONFIG_n": "Its value has the form ip=192.168.4.50/24,gw=192.168.4.1.",
    "K3S_REGISTRIES_FILE": "It takes the path of a registries.yaml on this machine.",
    "NETWORK_IFACES_n": "For example, vmbr0.40 means VLAN 40 on the bridge vmbr0.",
}
"""Hints for the keys where renaming is not enough."""


def find_unknown_keys(
    path: Path, lines: Sequence[EnvLine], reported: Collection[str], *, is_own_file: bool
) -> Iterator[Problem]:
    """Yield a problem for each unknown key that no value refers to, except those that are already `reported`.

    Unless the file is in homelab's own directory, other programs may share it. An unknown key is then reported only if
    it looks like one of homelab's.
    """
    referenced = {name for line in lines for name in re.findall(r"\$\{([\w.-]+)", line.value) if name != line.key}
    for key, line in {line.key: line for line in lines}.items():  # a repeated key is reported once
        if is_known(key) or key in referenced or key in reported:
            continue

        stem = key.upper().rstrip("0123456789")
        number = key.upper().removeprefix(stem)
        intended = _find_intended_key(stem.removesuffix("_"))
        is_specific = intended and (number or not intended.endswith("_n"))  # MEMORY or IP alone may be anyone's
        if is_own_file or is_specific or re.match(OWN_PREFIX, key.upper()):
            # A secret on a line of its own is read as a key without a value, and must not be printed.
            may_show = line.value.strip("=") and re.fullmatch(r"[\w.-]{1,64}", key)
            what = f"{path}: unknown key {key if may_show else f'in line {line.number}'}"
            yield Problem(what, "homelab ignores it", _suggest(intended, number))


def _find_intended_key(stem: str) -> str:
    """Return the name in the table of keys that means the same, or an empty string."""
    same = (name for name in (f"{stem}_n", stem) if name in NAMES)
    synonyms = (name for name, pattern in SYNONYMS.items() if re.fullmatch(pattern, stem))
    return next(same, "") or next(synonyms, "")


def _suggest(intended: str, number: str) -> str:
    if not intended:
        return run_hint("Remove the line or correct the key. To list all keys, run:", command("init --example"))
    if intended.endswith("_n"):
        hint = f"Use {intended.removesuffix('n')}{number or '1, with the number of each VM,'} instead."
    else:
        hint = f"Use {intended} instead." + (" It has no number, because it applies to all VMs." if number else "")
    return join_hints(hint, FORMATS.get(intended, ""))

"""The table of keys: each key has an effect, and each field of the settings gets a value of its type."""

import types
from dataclasses import is_dataclass
from typing import get_args, get_origin, get_type_hints

import certifi
import pytest

from homelab.config.build import RawValues, build
from homelab.config.keys import KEYS
from homelab.model.settings import Via

TOKEN = "root@pam!homelab=secret"
SHORTEST = {"API_TOKEN": TOKEN, "NODE_1": "pve", "STORAGE_1": "local"}
FILES = {
    "token": "root@pam!other=secret",
    "private": "",
    "login.pub": "ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIKtECoe2hUmUPLMVFNbayOgCaZgxGNRR5ANaTWzj3Xg8 me@laptop",
    "publisher.asc": "-----BEGIN PGP PUBLIC KEY BLOCK-----",
}
OTHER_VALUES = {
    "API_TOKEN": "root@pam!other=secret",
    "API_TOKEN_FILE": "~/token",
    "OFFSITE": "rest:https://backup.example.org/home",
    "OFFSITE_PASSPHRASE": "k7qm-2xhd",
    "OFFSITE_LOGIN": "id:secret",
    "OFFSITE_MBIT": "8",
    "PROXMOX_PORT": "443",
    "PROXMOX_CA_BUNDLE": certifi.where(),
    "SSH_USER": "admin",
    "SSH_KEY_PATH": "~/private",
    "SSH_PORT": "2222",
    "SSH_KNOWN_HOSTS": "~/private",
    "VM_SSH_PORT": "2222",
    "NODE_DOMAIN": "lan",
    "PVE_IPS": "192.0.2.1",
    "NODE_n": "other",
    "NODE_HOST_n": "192.0.2.1:443",
    "STORAGE_n": "other",
    "IMG_STORAGE_n": "other",
    "ISO_STORAGE_n": "other",
    "CPU_RATIO_n": "1",
    "MEMORY_RATIO_n": "1",
    "VM_CORES_n": "4",
    "VM_MEMORY_n": "4096",
    "VM_DISK_SIZE_n": "20G",
    "NETWORK_IFACES_n": "vmbr1",
    "CLOUD_IP_CONFIG_n": "ip=192.0.2.2/24",
    "VM_NAME_n": "other",
    "VMID_n": "107",
    "K3S_ROLE_n": "agent",
    "K3S_LABELS_n": "disk=ssd",
    "K3S_TAINTS_n": "gpu=true:NoSchedule",
    "NODE_ENABLED_n": "0",
    "VM_ADOPTED_n": "1",
    "NODE_OFTEN_OFF_n": "1",
    "VOLUME_BACKUPS_n": "on",
    "VOLUME_BACKUPS": "off",
    "SSH_PORT_n": "2222",
    "PROXMOX_FINGERPRINT_n": "AB" * 32,
    "VM_NAME_TEMPLATE": "{node}-k3s",
    "VM_DISK_SIZE": "20G",
    "VM_CPU_TYPE": "x86-64-v2-AES",
    "VM_START_TIMEOUT": "60",
    "HOST_RESERVE_MIB": "1024",
    "RENEW_AFTER_DAYS": "30",
    "RENEW_WINDOW": "22:30-4",
    "CLOUD_USER": "me",
    "CLOUD_PASSWORD": "correct-horse",
    "SSH_PUBKEY_PATH": "~/login.pub",
    "CLOUD_IP_CONFIG": "ip=192.0.2.2/24",
    "CLOUD_NAMESERVER": "192.0.2.1",
    "CLOUD_UPGRADE": "1",
    "OOM_GUARD": "1",
    "CLOUD_PACKAGES": "cifs-utils",
    "CLOUD_PACKAGES_n": "cifs-utils",
    "VM_OPTIONS": "--balloon 0",
    "VM_OPTIONS_n": "--machine q35",
    "VM_SETUP_SCRIPT": "setup.sh",
    "VM_SETUP_SCRIPT_n": "setup.sh",
    "ISO_URL": "https://example.org/other.img",
    "UBUNTU_IMG_URL": "https://example.org/other.img",
    "ISO_NAME": "other.img",
    "IMAGE_SHA256": "ab" * 32,
    "IMAGE_SIGNING_KEY": "~/publisher.asc",
    "IMAGE_SIGNING_FINGERPRINT": "AB" * 20,
    "IMAGE_SHA256SUMS_URL": "https://example.org/SHA256SUMS",
    "IMAGE_UNVERIFIED": "1",
    "K3S_EXISTING_NODE_IP": "192.0.2.3",
    "K3S_SERVER_URL": "192.0.2.4",
    "K3S_VIP": "192.0.2.250",
    "K3S_SYSTEM_REPLICAS": "2",
    "K3S_SERVER_ARGS": "--disable traefik",
    "K3S_AGENT_ARGS": "--debug",
    "K3S_REGISTRIES_FILE": "registries.yaml",
    "KUBECONFIG": "~/other",
    "K3S_VERSION": "v1.33.4+k3s1",
    "K3S_INSTALL_URL": "https://example.org/install.sh",
    "K3S_CHANNEL_URL": "https://channels.example/k3s",
    "K3S_ARTIFACT_URL": "https://example.org/releases",
    "K3S_AIRGAP_IMAGES": "1",
    "STOPPED_VM": "start",
    "HUNG_VM": "report",
    "MAX_REPLACEMENTS": "2",
    "MAX_PARALLEL": "2",
    "KEEP_OLD_DISK_DAYS": "30",
    "BACKUP_DIR": "/mnt/nas/homelab",
    "BACKUP_RECIPIENTS": "age1ql3z7hjy54pw3hyww5ayyfg7zqgvc7w3j2elw8zmrj2kg5sfn9aqmcac8p",
    "SCHEDULE_ON": "me@nas",
    "SCHEDULE_PUBKEY": FILES["login.pub"].replace("me@laptop", "homelab-schedule-0123abcd"),
    "SCHEDULE_BACKUP_DIR": "/mnt/nas/homelab",
    "PING_URL": "https://ping.example/check",
    "NOTIFY_URL": "https://me:secret@ntfy.example/home",
}
"""For each key a value that is not its default."""
NEEDED_WITH = {
    "API_TOKEN_FILE": {"API_TOKEN": ""},
    "IMAGE_SIGNING_KEY": {"IMAGE_SIGNING_FINGERPRINT": "AB" * 20},
    "IMAGE_SIGNING_FINGERPRINT": {"IMAGE_SIGNING_KEY": "~/publisher.asc"},
}


@pytest.fixture(autouse=True)
def home(tmp_path, monkeypatch):
    monkeypatch.setenv("HOME", str(tmp_path))
    for name, text in FILES.items():
        (tmp_path / name).write_text(text)


def with_other_value(key):
    return {key.name.replace("_n", "_1"): OTHER_VALUES[key.name]} | NEEDED_WITH.get(key.name, {})


@pytest.mark.parametrize("key", KEYS, ids=lambda key: key.name)
def test_key_changes_the_settings_and_fills_its_field_with_the_right_type(key):
    settings = build(RawValues(SHORTEST | with_other_value(key)), Via.AUTO)

    assert settings != build(RawValues(SHORTEST), Via.AUTO)
    assert of_another_type(settings) == []


def test_volume_backups_for_all_vms_is_not_the_consent_of_each():
    settings = build(RawValues(SHORTEST | {"VOLUME_BACKUPS": "on"}), Via.AUTO)

    assert (settings.backup.covers_volumes, settings.nodes[0].has_volume_backups) == (True, None)


def of_another_type(settings):
    """The fields whose value is not what their annotation says; mypy does not see what the table fills."""
    hints = get_type_hints(type(settings))
    found = []
    for name, hint in hints.items():
        value = getattr(settings, name)
        if not is_of_type(value, hint):
            found.append(name)
        for part in (value,) if hasattr(value, "_fields") or not isinstance(value, tuple) else value:
            found += of_another_type(part) if hasattr(part, "_fields") or is_dataclass(part) else []
    return found


def is_of_type(value, hint):
    if get_origin(hint) is types.UnionType:
        return any(is_of_type(value, one) for one in get_args(hint))
    if get_origin(hint) is tuple:
        if not isinstance(value, tuple):
            return False
        kinds = get_args(hint)[:1] * len(value) if ... in get_args(hint) else get_args(hint)
        return isinstance(value, tuple) and all(map(is_of_type, value, kinds))
    return isinstance(value, get_origin(hint) or hint)

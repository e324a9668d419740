"""Every key of `.env` that version 394877c read is still known: the right value is accepted, a wrong one is named."""

import json
import re

KEYS = """
API_TOKEN API_TOKEN_FILE PROXMOX_PORT PROXMOX_CA_BUNDLE SSH_USER SSH_KEY_PATH SSH_PORT SSH_KNOWN_HOSTS VM_SSH_PORT
NODE_DOMAIN PVE_IPS NODE_1 NODE_HOST_1 STORAGE_1 IMG_STORAGE_1 ISO_STORAGE_1 CPU_RATIO_1 MEMORY_RATIO_1 VM_CORES_1
VM_MEMORY_1 VM_DISK_SIZE_1 NETWORK_IFACES_1 CLOUD_IP_CONFIG_1 VM_NAME_1 VMID_1 K3S_ROLE_1 K3S_LABELS_1 NODE_ENABLED_1
SSH_PORT_1 PROXMOX_FINGERPRINT_1 VM_NAME_TEMPLATE VM_DISK_SIZE VM_CPU_TYPE VM_START_TIMEOUT HOST_RESERVE_MIB CLOUD_USER
CLOUD_PASSWORD SSH_PUBKEY_PATH CLOUD_IP_CONFIG CLOUD_NAMESERVER CLOUD_UPGRADE ISO_URL UBUNTU_IMG_URL ISO_NAME
IMAGE_SHA256 IMAGE_SIGNING_KEY IMAGE_SIGNING_FINGERPRINT IMAGE_SHA256SUMS_URL IMAGE_UNVERIFIED K3S_EXISTING_NODE_IP
K3S_SERVER_URL KUBECONFIG K3S_VERSION K3S_INSTALL_URL K3S_ARTIFACT_URL K3S_AIRGAP_IMAGES STOPPED_VM MAX_REPLACEMENTS
MAX_PARALLEL
"""
UNREADABLE = "\x01"
"""No key takes a character that cannot be printed; a key that nobody knows would pass as another program's."""


def every_key(lab):
    """Return every key with a valid value for a healthy emulator. API_TOKEN_FILE replaces API_TOKEN."""
    token_file, images = lab.folder / "token", lab.env["ISO_URL"].rpartition("/")[0]
    token_file.touch(mode=0o600)
    token_file.write_text(lab.env["API_TOKEN"])
    shown = json.loads(lab.shell("pve1", "pvesh get /nodes/pve1/certificates/info --output-format json"))
    return lab.env | {
        "API_TOKEN_FILE": str(token_file),
        "SSH_USER": "root",
        "NODE_DOMAIN": "maas",
        "ISO_STORAGE_1": "local",
        "VM_CORES_1": "1",
        "VM_MEMORY_1": "2048",
        "VM_DISK_SIZE_1": "20G",
        "CLOUD_IP_CONFIG_1": "dhcp",
        "VM_NAME_1": "k3s-vm-pve1",
        "VMID_1": "100",
        "K3S_ROLE_1": "auto",
        "K3S_LABELS_1": "disk=ssd",
        "NODE_ENABLED_1": "1",
        "SSH_PORT_1": lab.env["SSH_PORT"],
        "PROXMOX_FINGERPRINT_1": next(one["fingerprint"] for one in shown if one["filename"] == "pve-ssl.pem"),
        "VM_NAME_TEMPLATE": "k3s-vm-{node}",
        "VM_CPU_TYPE": "host",
        "VM_START_TIMEOUT": "180",
        "HOST_RESERVE_MIB": "1024",
        "CLOUD_USER": "ubuntu",
        "CLOUD_PASSWORD": "correct horse",
        "CLOUD_IP_CONFIG": "dhcp",
        "CLOUD_NAMESERVER": lab.network.node(1),
        "CLOUD_UPGRADE": "0",
        "UBUNTU_IMG_URL": lab.env["ISO_URL"],
        "IMAGE_SHA256": "ab" * 32,
        "IMAGE_SHA256SUMS_URL": f"{images}/SHA256SUMS",
        "IMAGE_UNVERIFIED": "0",
        "K3S_SERVER_URL": lab.env["K3S_EXISTING_NODE_IP"],
        "K3S_VERSION": "v1.33.5+k3s1",
        "K3S_AIRGAP_IMAGES": "0",
        "STOPPED_VM": "replace",
        "MAX_REPLACEMENTS": "1",
        "MAX_PARALLEL": "8",
    }


def test_file_with_every_key_is_accepted_without_a_word(lab, homelab):
    lab.reset("healthy")

    values = every_key(lab)
    assert set(KEYS.split()) <= values.keys()

    run = homelab("--dry-run", **values | {"API_TOKEN": None})

    assert (run.exit_code, run.err) == (0, "")
    assert "Plan: 1 to update, 2 unchanged. " in run.out  # the label


def test_each_key_with_a_value_that_cannot_be_read_is_named(lab, homelab):
    all_of_them = homelab(**dict.fromkeys(KEYS.split(), UNREADABLE))
    older_name = homelab(ISO_URL=None, UBUNTU_IMG_URL=UNREADABLE)
    in_part = homelab("--dry-run", PVE_IPS=f"{lab.env['PVE_IPS']}, {UNREADABLE}")

    assert (all_of_them.exit_code, older_name.exit_code, in_part.exit_code) == (2, 2, 0)
    said = all_of_them.err + older_name.err + in_part.err
    assert [key for key in KEYS.split() if not re.search(rf"^(error|warning): {key}\b", said, re.MULTILINE)] == []

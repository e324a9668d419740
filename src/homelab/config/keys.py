"""The table of all keys of `.env`.

To add a key, add a row here and the field of settings.py that it fills, and explain it in `.env.example`.
"""

from collections.abc import Callable
from typing import NamedTuple

from homelab.config import files, k3s_args, parsers, recipients
from homelab.config.parsers import boolean, one_of, port, whole_number
from homelab.config.virtual_ip import parse_virtual_ip
from homelab.model.settings import Role, Secret, StoppedVm


class Key(NamedTuple):
    """One key of `.env`. STORAGE_n stands for STORAGE_1, STORAGE_2 and so on, one for each node."""

    name: str
    fills: str
    """The field of Config that gets the value, or `node.` followed by a field of NodeConfig.

    It is empty for keys that build.py combines with others. It is also empty for the defaults of node keys, such as
    VM_DISK_SIZE, which is used if VM_DISK_SIZE_n is not set.
    """
    parse: Callable[[str], object]
    default: str = ""
    """The default as it would be written in `.env`, or empty if there is none."""
    is_free_form: bool = False
    """The value may have line breaks and quotes, which `parse` handles."""

    @property
    def default_value(self) -> object:
        return self.parse(self.default) if self.default else None

    def of_node(self, number: int) -> str:
        """Return the key's name for one node, such as STORAGE_2 for STORAGE_n and 2."""
        return f"{self.name.removesuffix('_n')}_{number}"


KEYS = (
    # --- Proxmox API
    Key("API_TOKEN", "api.token", parsers.api_token),
    Key("API_TOKEN_FILE", "", files.token_file),
    Key("PROXMOX_PORT", "api_port", port, "8006"),
    Key("PROXMOX_CA_BUNDLE", "api.ca_bundle", files.ca_bundle),
    # --- SSH
    Key("SSH_USER", "ssh.user", parsers.ssh_user, "root"),
    Key("SSH_KEY_PATH", "ssh.key_path", files.file_path),
    Key("SSH_PORT", "ssh_port", port, "22"),
    Key("SSH_KNOWN_HOSTS", "ssh.known_hosts", files.file_path),
    Key("VM_SSH_PORT", "ssh.guest_port", port, "22"),
    # --- node addresses
    Key("NODE_DOMAIN", "node_domain", parsers.domain, "maas"),
    Key("PVE_IPS", "fallback_addresses", parsers.hosts),
    # --- each node
    Key("NODE_n", "node.name", parsers.node_name),
    Key("NODE_HOST_n", "node.host", parsers.api_address),
    Key("STORAGE_n", "node.storage", parsers.storage),
    Key("IMG_STORAGE_n", "node.disk_storage", parsers.storage),
    Key("ISO_STORAGE_n", "node.image_storage", parsers.storage),
    Key("CPU_RATIO_n", "node.cpu_ratio", parsers.ratio, "0.5"),
    Key("MEMORY_RATIO_n", "node.memory_ratio", parsers.ratio, "0.5"),
    Key("VM_CORES_n", "node.cores", whole_number(1, 1024)),
    Key("VM_MEMORY_n", "node.memory_mib", parsers.memory_size(512)),
    Key("VM_DISK_SIZE_n", "node.disk_bytes", parsers.disk_size),
    Key("NETWORK_IFACES_n", "node.bridges", parsers.bridges, "vmbr0"),
    Key("CLOUD_IP_CONFIG_n", "node.ip_config", parsers.ip_config),
    Key("CLOUD_PACKAGES_n", "node.packages", parsers.packages),
    Key("VM_SETUP_SCRIPT_n", "node.setup_scripts", files.file_path),
    Key("VM_NAME_n", "node.vm_name", parsers.dns_label),
    Key("VMID_n", "node.vmid", whole_number(100, 999_999_999)),
    Key("K3S_ROLE_n", "node.role", one_of(Role), "auto"),
    Key("K3S_LABELS_n", "node.labels", parsers.labels),
    Key("NODE_ENABLED_n", "node.is_enabled", boolean, "1"),
    Key("NODE_OFTEN_OFF_n", "node.is_often_off", boolean, "0"),
    Key("SSH_PORT_n", "node.ssh_port", port),
    Key("PROXMOX_FINGERPRINT_n", "node.fingerprint", parsers.fingerprint),
    # --- all VMs
    Key("VM_NAME_TEMPLATE", "", parsers.vm_name_template, "k3s-vm-{node}"),
    Key("VM_DISK_SIZE", "", parsers.disk_size, "200G"),
    Key("VM_CPU_TYPE", "guest.cpu_type", parsers.cpu_type, "host"),
    Key("VM_START_TIMEOUT", "guest.start_timeout_s", parsers.seconds, "180"),
    Key("VM_SETUP_SCRIPT", "", files.file_path),
    Key("HOST_RESERVE_MIB", "policy.host_reserve_mib", parsers.memory_size(0), "2048"),
    # --- what cloud-init sets up in every VM
    Key("CLOUD_USER", "guest.user", parsers.guest_user, "ubuntu"),
    Key("CLOUD_PASSWORD", "guest.password", Secret),
    Key("SSH_PUBKEY_PATH", "", files.public_keys),
    Key("CLOUD_IP_CONFIG", "", parsers.ip_config, "dhcp"),
    Key("CLOUD_NAMESERVER", "guest.nameserver", parsers.nameservers),
    Key("CLOUD_UPGRADE", "guest.upgrades_packages", boolean, "0"),
    Key("CLOUD_PACKAGES", "", parsers.packages),
    # --- cloud image
    Key(
        "ISO_URL",
        "image.url",
        parsers.image_url,
        "https://cloud-images.ubuntu.com/noble/current/noble-server-cloudimg-amd64.img",
    ),
    Key("UBUNTU_IMG_URL", "", parsers.image_url),
    Key("ISO_NAME", "image.name", parsers.image_name),
    Key("IMAGE_SHA256", "image.sha256", parsers.sha256),
    Key("IMAGE_SIGNING_KEY", "", files.openpgp_key),
    Key("IMAGE_SIGNING_FINGERPRINT", "", parsers.openpgp_fingerprint),
    Key("IMAGE_SHA256SUMS_URL", "image.sums_url", parsers.web_url),
    Key("IMAGE_UNVERIFIED", "image.is_unverified", boolean, "0"),
    # --- k3s
    Key("K3S_EXISTING_NODE_IP", "k3s.existing_servers", parsers.hosts),
    Key("K3S_SERVER_URL", "k3s.server_url", parsers.k3s_url),
    Key("K3S_VIP", "k3s.virtual_ip", parse_virtual_ip),
    Key("KUBECONFIG", "k3s.kubeconfigs", files.file_paths, "~/kubeconfig"),
    Key("K3S_VERSION", "k3s.version", parsers.k3s_version),
    Key("K3S_SERVER_ARGS", "k3s.server_args", k3s_args.server_args, is_free_form=True),
    Key("K3S_AGENT_ARGS", "k3s.agent_args", k3s_args.agent_args, is_free_form=True),
    Key("K3S_INSTALL_URL", "k3s.install_url", parsers.web_url, "https://get.k3s.io"),
    Key("K3S_ARTIFACT_URL", "k3s.artifact_url", parsers.web_url),
    Key("K3S_CHANNEL_URL", "k3s.channel_url", parsers.web_url, "https://update.k3s.io/v1-release/channels"),
    Key("K3S_AIRGAP_IMAGES", "k3s.is_airgapped", boolean, "0"),
    # --- limits of a run
    Key("STOPPED_VM", "policy.stopped_vm", one_of(StoppedVm), "replace"),
    Key("MAX_REPLACEMENTS", "policy.max_replacements", whole_number(0, 10_000), "1"),
    Key("MAX_PARALLEL", "policy.max_parallel", whole_number(1, 64), "8"),
    # --- automatic renewal
    Key("RENEW_AFTER_DAYS", "policy.renew_after_days", whole_number(1, 3650, "days")),
    Key("RENEW_WINDOW", "policy.renew_window", parsers.window, "02:00-05:00"),
    Key("KEEP_OLD_DISK_DAYS", "policy.keep_old_disk_days", whole_number(1, 3650, "days")),
    # --- backups
    Key("BACKUP_DIR", "backup", files.backup_dir),
    Key("BACKUP_RECIPIENTS", "", recipients.parse_recipients, is_free_form=True),
    # --- notifications
    Key("PING_URL", "messages.ping_url", parsers.secret_url),
    Key("NOTIFY_URL", "messages.notify_url", parsers.secret_url),
)

GENERAL_KEYS = tuple(key for key in KEYS if not key.name.endswith("_n"))
NODE_KEYS = tuple(key for key in KEYS if key.name.endswith("_n"))
NAMES = frozenset(key.name for key in KEYS)

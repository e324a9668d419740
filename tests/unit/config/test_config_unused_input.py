"""Every key and every word of a value is used, or reported with the reason."""

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from homelab.config import env_file
from homelab.config.keys import KEYS, NAMES
from homelab.config.unknown_keys import FORMATS, SYNONYMS
from homelab.errors import ConfigError
from support.env_files import load_lines

pytestmark = pytest.mark.slow

seeded = settings(derandomize=True, max_examples=200, deadline=None)


@pytest.fixture(scope="module")
def own_dir(tmp_path_factory):
    directory = tmp_path_factory.mktemp("homelab")
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(env_file, "own_dir", lambda: directory)
        yield directory


def is_used_or_reported(directory, before, after):
    """Return whether changing the lines changes the settings or their warnings, or is refused."""
    old = load_lines(directory, before)
    try:
        return load_lines(directory, after) != old
    except ConfigError:
        return True


@seeded
@given(
    st.sampled_from(["", "", "", "MY_", "VM_", "export ", "--"]),
    st.sampled_from(sorted({name.removesuffix("_n") for name in NAMES})),
    st.sampled_from(["", "_1", "_2", "_0", "_01", "_10000", "1", "_N", "S", "_1_1"]),
    st.sampled_from([str, str, str.lower]),
    st.sampled_from(["=", "=", " = ", ": ", " "]),
)
def test_every_added_key_is_used_or_reported(own_dir, prefix, name, suffix, spell, sign):
    assert is_used_or_reported(own_dir, "", f"{spell(prefix + name + suffix)}{sign}zebra")


VALUES = {key.name.replace("_n", "_1"): key.default for key in KEYS if key.default} | {
    "NODE_HOST_1": "https://192.0.2.1:8006/",
    "PVE_IPS": "192.0.2.1, 192.0.2.2",
    "K3S_EXISTING_NODE_IP": "192.0.2.3 192.0.2.4",
    "K3S_SERVER_URL": "https://192.0.2.5:6443/",
    "K3S_VIP": "192.0.2.6",
    "K3S_SYSTEM_REPLICAS": "2",
    "K3S_VERSION": "1.33.4",
    "K3S_LABELS_1": "a=b, c=d",
    "K3S_TAINTS_1": "a=b:NoSchedule, c:NoExecute",
    "K3S_SERVER_ARGS": "k3s server --disable traefik, servicelb --debug",
    "K3S_AGENT_ARGS": "--node-label a=b --kubelet-arg max-pods=200",
    "CLOUD_IP_CONFIG_1": "ip=192.0.2.7/24, gw=192.0.2.254",
    "CLOUD_NAMESERVER": "192.0.2.8",
    "CLOUD_PACKAGES": "jq=1.7, htop",
    "VM_MEMORY_1": "8 GiB",
    "BACKUP_DIR": "/mnt/nas",
    "NOTIFY_URL": "https://ntfy.example/topic",
}
WORDS = ["zebra", "7", "jq=1.6", "a=z", "--root=/mnt/k3s", "root=/k3s", "192.0.2.99", "${UNSET}", "STOPPED_VM=keep"]


@pytest.mark.parametrize("key", VALUES)
@settings(seeded, max_examples=15)
@given(st.sampled_from(WORDS), st.sampled_from([" ", ",", ";", "\n"]), st.integers(0, 6))
def test_every_added_word_is_used_or_reported(own_dir, key, word, separator, position):
    words = VALUES[key].split()
    value = separator.join(filter(None, (" ".join(words[:position]), word, " ".join(words[position:]))))

    assert is_used_or_reported(own_dir, f"{key}={VALUES[key]}", f"{key}={value}")


@pytest.mark.parametrize(
    ("lines", "message"),
    [
        ("K3S_ARGS=--debug", "Use K3S_SERVER_ARGS"),
        ("INSTALL_K3S_EXEC=--debug", "Use K3S_SERVER_ARGS"),
        ("K3S_VIRTUAL_IP=192.0.2.9", "Use K3S_VIP"),
        ("K3S_TRAEFIK_REPLICAS=2", "Use K3S_SYSTEM_REPLICAS"),
        ("BACKUP_ENCRYPT=1", "Use BACKUP_RECIPIENTS"),
        ("VM_RAM_1=8G", "Use VM_MEMORY_1"),
        ("VM_IP_1=192.0.2.9", "Use CLOUD_IP_CONFIG_1"),
        ("VLAN_1=40", "Use NETWORK_IFACES_1"),
        ("ISO_URL_12=x", "applies to all VMs"),
        ("K3S_TOKEN=x", "unknown key K3S_TOKEN"),
        ("STORAGE_0=local", "from 1 to 9999"),
        ("VM_CORES_1=2\nCPU_RATIO_1=0.8", "VM_CORES_1 overrides it"),
        ("RENEW_WINDOW=01:00-02:00", "Set RENEW_AFTER_DAYS"),
        ("BACKUP_DIR=/mnt/nas STOPPED_VM=keep", "STOPPED_VM has no effect"),
        ("CLOUD_PASSWORD=$VM_PASSWORD", "taken literally"),
        ("BACKUP_DIR=/mnt/${A:-${B}}", "without nesting"),
        ("NODE_HOST_1=https://proxy.lan/pve", "only the host and the port"),
        ("CLOUD_PACKAGES=jq=1.6,jq", "several versions"),
    ],
)
def test_input_without_effect_is_reported_and_blocks_nothing(tmp_path, lines, message):
    config = load_lines(tmp_path, lines)

    (notice,) = config.notices
    assert message in " ".join(notice)
    assert (config.warnings, config.unusable) == ((), ())


@pytest.mark.parametrize(
    "lines",
    [
        "NODE_ENV=production\nCRITICAL_SERVICE_1=dns\nMEMORY=2g\nIMAGE_TAG=1",
        "K3S_HOST=k3s.lan\nK3S_SERVER_ARGS=--tls-san ${K3S_HOST}",
        "CLOUD_PASSWORD=$6$SALT$HASH\nBACKUP_DIR=$HOME/backups",
        "NODE_HOST_1=https://pve.lan:8006/#v1:0:18",
    ],
)
def test_used_input_and_keys_of_other_programs_are_not_reported(tmp_path, lines):
    assert load_lines(tmp_path, lines).notices == ()


def test_own_file_reports_every_unknown_key_without_showing_a_stray_secret(own_dir):
    notices = load_lines(own_dir, "COLOR=blue\nc2VjcmV0Cg==").notices

    assert [notice.what.partition(": ")[2] for notice in notices] == ["unknown key COLOR", "unknown key in line 5"]


def test_suggested_keys_exist():
    assert {*SYNONYMS, *FORMATS} <= NAMES

"""Reading VM_OPTIONS, and the agreement of its schema with the one that Proxmox publishes."""

import re

import pytest

from homelab.config.build import RawValues, build
from homelab.config.parsers import BadValue
from homelab.config.qm_option_parser import FORBIDDEN, OWN_KEYS, parse_options
from homelab.model.settings import Via
from homelab.model.vm_schema import FAMILIES
from support.schema_check import HIGHEST_NUMBER, RELEASES, published

TWO_VMS = {"NODE_1": "pve1", "STORAGE_1": "tank", "NODE_2": "pve2", "STORAGE_2": "tank"}


@pytest.mark.parametrize(
    "text",
    [
        "--numa 1 --scsi1 tank:300,ssd=1 --tags k3s;gpu",
        "-numa -scsi1 file=tank:300,ssd=on -tags k3s,gpu",
        "--numa=yes --scsi1=ssd=TRUE,volume=tank:300 --tags='k3s gpu'",
        "--numa 1 \\\r\n  --scsi1 tank:300, ssd=1  # for Longhorn\n  --tags k3s --tags gpu --numa on",
        "\u201c\u2014numa\u00a01 \u2013scsi1 tank:300,ssd=1 --Tags k3s; gpu\u201d",
    ],
)
def test_spellings_give_the_same_options(text):
    assert parse_options(text) == {"numa": "1", "scsi1": "tank:300,ssd=1", "tags": "k3s;gpu"}


def test_arguments_for_qemu_stay_one_text():
    assert parse_options("--args '-cpu host,kvm=off; reboot'") == {"args": "-cpu host,kvm=off; reboot"}


@pytest.mark.parametrize(
    ("text", "words"),
    [
        ("--baloon 0", "with --balloon"),
        ("--memroy 4096", "VM_MEMORY_n"),
        ("--hostpci mapping=gpu", "--hostpci0 to --hostpci15"),
        ("--scsi31 tank:1", "--scsi0 to --scsi30"),
        ("--scsi0 discrad=on", "with discard="),
        ("--scsi0 ssd", "ssd=VALUE"),
        ("--scsi0 tank:50", "VM_DISK_SIZE_n"),
        ("--scsi1 tank:300G", "without a unit"),
        ("--scsi1 tank:0", "size 0"),
        ("--scsi1 tank:1,ssd=1,ssd=0", "two values for ssd"),
        ("--net0 virtio,bridge=vmbr1", "NETWORK_IFACES_n"),
        ("--net0 macaddr=01:00:5E:00:00:01", "unicast"),
        ("--hostpci0 01:00,mapping=gpu", "both"),
        ("--keyboard us", "en-us"),
        ("--ipconfig1 ip=192.0.2.05/24", "192.0.2.5/24"),
        ("--ipconfig1 ip=192.0.2.5/0", "192.0.2.5/24"),
        ("--ipconfig1 ip6=abc/64", "2001:db8::5/64"),
        ("--bios uefi", "seabios, ovmf"),
        ("--cpuunits 20000", "from 1 to 10000"),
        ("--balloon -1", "MiB"),
        ("--balloon --numa 1", "--balloon has no value"),
        ("--balloon 0 --balloon 512", "twice"),
        ("--tags k3s gpu", "the word after the value of --tags"),
        ("--tags Homelab-Server", "sets the tag"),
        ("--agent 0", "guest agent"),
        ("--sata0 local:iso/a.iso", "media=cdrom"),
        ("--usb0 $DEVICE", "no shell"),
        ("qm set 100 --balloon 0", "only the options"),
        ("balloon: 0", "the first word"),
        ("--args 'open", "closing quote"),
        pytest.param("--numa 1 " * 500, "4096", id="too-long"),
        ("--cipassword hunter2", "CLOUD_PASSWORD"),
        *((f"--{name} 1", "not allowed") for name in ("delete", "revert", "force", "skiplock", "smbios1", "vmgenid")),
        *((f"--{name} 1", "not allowed") for name in ("description", "template", "lock", "unused3", "boot")),
    ],
)
def test_mistake_is_rejected_with_its_cause_or_fix(text, words):
    with pytest.raises(BadValue) as raised:
        parse_options(text)
    assert words in f"{raised.value.why} {raised.value.wanted}"


def test_options_of_a_block_add_to_the_general_ones_and_win():
    texts = {"VM_OPTIONS": "--balloon 0 --numa 1", "VM_OPTIONS_2": "--balloon 512"}
    first, second = build(RawValues(TWO_VMS | texts), Via.SSH).nodes
    assert first.options == (("balloon", "0", "VM_OPTIONS"), ("numa", "1", "VM_OPTIONS"))
    assert second.options == (("balloon", "512", "VM_OPTIONS_2"), ("numa", "1", "VM_OPTIONS"))


def test_two_vms_cannot_share_a_mac_address():
    config = build(RawValues(TWO_VMS | {"VM_OPTIONS": "--net0 macaddr=BC:24:11:00:00:01"}), Via.SSH)
    assert "duplicate MAC address" in config.dropped[0].problems[0].what


@pytest.mark.parametrize("release", RELEASES)
def test_extract_agrees_with_the_published_schema(release):
    remaining = dict(published(release).find("PUT", "/nodes/pve1/qemu/100/config").properties)
    for name, schema in FAMILIES:
        if schema.since > tuple(map(int, release.split("."))):
            continue
        option = remaining.pop(f"{name}[n]" if schema.slots else name)
        assert not schema.slots or schema.slots == HIGHEST_NUMBER[name] + 1
        for key, rule in schema.rules.items():
            if key and isinstance(option["format"], str):
                assert f"{key}=" in option["typetext"], name
                continue
            official = option["format"][key] if key else option
            if rule.wanted.startswith("one of "):
                assert set(rule.wanted.removeprefix("one of ").split(", ")) <= set(official["enum"]), (name, key)
            if rule.default and "default" in official and name not in ("cpuunits", "hotplug"):
                assert rule.default == str(official["default"]), (name, key)
    rejected = "|".join((*OWN_KEYS, *FORBIDDEN))
    assert [name for name in remaining if not re.fullmatch(rejected, name.replace("[n]", "0"))] == []

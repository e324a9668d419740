"""An extract of the schema of `qm set`: the options that VM_OPTIONS accepts, and how Proxmox reads their values.

A test compares it with the published schemas. The privileges come from API2/Qemu.pm in qemu-server.
"""

import re
from collections.abc import Mapping
from math import inf
from typing import NamedTuple

from homelab.model.proxmox import parse_property_string


class ValueRule(NamedTuple):
    """The valid values of an option or of one of its properties."""

    pattern: str
    wanted: str
    """The valid values in words, for an error message."""
    default: str = ""
    """What Proxmox uses if the value is not set."""
    limits: tuple[float, float] | None = None

    def accepts(self, text: str) -> bool:
        if not re.fullmatch(self.pattern, text, re.ASCII):
            return False
        return self.limits is None or self.limits[0] <= float(text) <= self.limits[1]

    def normalize(self, text: str) -> str:
        """Return one spelling for each boolean and number."""
        if self.pattern == OFF.pattern:  # the rule of any boolean
            return BOOLEANS.get(text.lower(), text)
        return f"{float(text):.15g}" if self.limits and self.accepts(text) else text


class Schema(NamedTuple):
    """An option, or a numbered family of options such as usb0 to usb13."""

    area: str
    """The privilege VM.Config.AREA allows setting it. Empty if only root may."""
    rules: Mapping[str, ValueRule]
    """By property. An option without properties has one rule, with an empty name."""
    main: str = ""
    """The property whose name may be left out."""
    slots: int = 0
    """How many numbered options the family has, or 0 for a single option."""
    since: tuple[int, int] = (0, 0)
    """The first release of Proxmox VE that has the option."""


def _choice(values: str, default: str = "") -> ValueRule:
    return ValueRule("|".join(map(re.escape, values.split())), f"one of {', '.join(values.split())}", default)


def _integer(low: int = 0, high: float = inf, default: str = "") -> ValueRule:
    span = f"of {low} or more" if high == inf else f"from {low} to {high}"
    return ValueRule(r"\d{1,12}", f"a whole number {span}", default, (low, high))


def _plain(area: str, rule: ValueRule, slots: int = 0) -> Schema:
    """Return the schema of an option that has a single value instead of properties."""
    return Schema(area, {"": rule}, slots=slots)


BOOLEANS = dict.fromkeys(("on", "yes", "true"), "1") | dict.fromkeys(("off", "no", "false"), "0")
OFF = ValueRule("[01]", "1 or 0", "0")
ON = OFF._replace(default="1")
FLAG = OFF._replace(default="")
"""OFF, ON and FLAG are booleans that default to 0, to 1 and to no value."""
NUMBER = ValueRule(r"\d{1,12}(\.\d{1,3})?", "a number", limits=(0, inf))
TEXT = ValueRule(".+", "text")
NAME = ValueRule(r"[A-Za-z][\w-]+", "a name made of letters, digits, - and _")
RANGES = ValueRule(r"\d+(-\d+)?(;\d+(-\d+)?)*", "numbers or ranges, such as 1-3;8")
STORAGE = r"[A-Za-z][\w.-]*"
SNIPPET = ValueRule(rf"{STORAGE}:snippets/[^/]+", "a snippet, such as local:snippets/NAME")
PCI_ADDRESS = r"([0-9a-f]{4,}:)?[0-9a-f]{2}:[0-9a-f]{2}(\.[0-9a-f])?"
HOTPLUG = "(network|disk|cpu|memory|usb|cloudinit)"
TAG = r"\w[\w+.-]*"
IPV4 = r"((25[0-5]|2[0-4]\d|1\d\d|[1-9]?\d)\.){3}(25[0-5]|2[0-4]\d|1\d\d|[1-9]?\d)"
IPV6 = "([0-9a-fA-F]{0,4}:){2,7}[0-9a-fA-F]{0,4}"
KEYBOARD = _choice("da de de-ch en-gb en-us es fi fr fr-be fr-ca fr-ch hu is it ja lt mk nl no pl pt pt-br sl sv tr")
CARD_MODEL = _choice("virtio e1000 e1000e rtl8139 vmxnet3")

VOLUME = ValueRule(
    rf"{STORAGE}:(\d{{1,7}}(\.\d+)?|(\d+/)?(vm|base)-\d+-\S+|iso/.+)|/dev/\S+|none",
    "a storage and a size in GiB without a unit (tank:300), an existing volume, or a path in /dev",
)
FORMAT = _choice("raw qcow2 vmdk")
DRIVE = {
    "file": VOLUME,
    "aio": _choice("native threads io_uring"),
    "backup": ON,
    "cache": _choice("none writethrough writeback unsafe directsync"),
    "detect_zeroes": FLAG,
    "discard": _choice("ignore on", "ignore"),
    "format": FORMAT,
    "media": _choice("cdrom disk", "disk"),
    "replicate": ON,
    "rerror": _choice("ignore report stop"),
    "serial": ValueRule(r"[\w.-]{1,20}", "up to 20 letters and digits"),
    "shared": OFF,
    "werror": _choice("enospc ignore report stop"),
    **{f"iops{kind}": _integer() for kind in ("", "_rd", "_wr", "_max", "_rd_max", "_wr_max")},
    **{f"mbps{kind}": NUMBER for kind in ("", "_rd", "_wr", "_max", "_rd_max", "_wr_max")},
}
ATA_DRIVE = DRIVE | {"ssd": OFF, "wwn": ValueRule("0x[0-9a-fA-F]{16}", "0x and 16 hexadecimal digits")}
VIRTIO_DRIVE = DRIVE | {"iothread": OFF, "ro": OFF}
CARD = {
    "model": CARD_MODEL,
    "macaddr": ValueRule("(?i)[0-9a-f][02468ace](:[0-9a-f]{2}){5}", "a unicast MAC address, such as BC:24:11:00:00:01"),
    "firewall": OFF,
    "link_down": OFF,
    "mtu": _integer(1, 65520),
    "queues": _integer(0, 64),
    "rate": NUMBER,
    "trunks": RANGES,
}
IP_CONFIG = {
    "ip": ValueRule(rf"dhcp|{IPV4}/(3[0-2]|[12]\d|[89])", "dhcp, or an address such as 192.0.2.5/24"),
    "gw": ValueRule(IPV4, "an IPv4 address"),
    "ip6": ValueRule(rf"dhcp|auto|{IPV6}/\d{{1,3}}", "dhcp, auto, or an address such as 2001:db8::5/64"),
    "gw6": ValueRule(IPV6, "an IPv6 address"),
}
PCI_DEVICE = {
    "host": ValueRule(f"{PCI_ADDRESS}(;{PCI_ADDRESS})*", "a PCI address such as 0000:01:00, or mapping=NAME"),
    "mapping": NAME,
    "legacy-igd": OFF,
    "mdev": TEXT,
    "pcie": OFF,
    "rombar": ON,
    "romfile": TEXT,
    "x-vga": OFF,
    **dict.fromkeys(
        ("device-id", "vendor-id", "sub-device-id", "sub-vendor-id"),
        ValueRule("0x[0-9a-fA-F]{4}", "an ID such as 0x10de"),
    ),
}
USB_HOST = ValueRule(
    r"(?i)(0x)?[0-9a-f]{4}:(0x)?[0-9a-f]{4}|\d+-\d+(\.\d+)*|spice",
    "a device ID such as 1a6e:089a, a port such as 1-2, or mapping=NAME",
)
DIRECTORY = {
    "dirid": NAME,
    "cache": _choice("auto always metadata never", "auto"),
    **dict.fromkeys(("direct-io", "expose-acl", "expose-xattr"), OFF),
}
MACHINE = ValueRule(
    r"pc|q35|pc(-i440fx|-q35)?-\d+(\.\d+)+(\+pve\d+)?", "q35, pc, or a version such as pc-q35-9.0", "pc"
)
DISPLAY = _choice("cirrus qxl qxl2 qxl3 qxl4 none serial0 serial1 serial2 serial3 std virtio virtio-gl vmware", "std")
AGENT = {"enabled": OFF, "freeze-fs-on-backup": ON, "fstrim_cloned_disks": OFF, "type": _choice("virtio isa", "virtio")}
EFI_DISK = {"file": VOLUME, "efitype": _choice("2m 4m"), "format": FORMAT, "pre-enrolled-keys": OFF}
NUMA_NODE = {"cpus": RANGES, "hostnodes": RANGES, "memory": NUMBER, "policy": _choice("preferred bind interleave")}
RANDOM = {"source": _choice("/dev/urandom /dev/random /dev/hwrng"), "max_bytes": _integer(), "period": _integer()}
WATCHDOG = {"model": _choice("i6300esb ib700"), "action": _choice("reset shutdown poweroff pause debug none")}

FAMILIES = (
    ("acpi", _plain("HWType", ON)),
    ("affinity", _plain("", ValueRule(r"\d+(-\d+)?(,\d+(-\d+)?)*", "host CPUs, such as 0-3,8"))),
    ("agent", Schema("Options", AGENT, "enabled")),
    ("allow-ksm", _plain("Memory", ON)._replace(since=(9, 1))),
    ("amd-sev", _plain("", TEXT)._replace(since=(8, 3))),
    ("args", _plain("", TEXT)),
    ("audio0", Schema("HWType", {"device": _choice("ich9-intel-hda intel-hda AC97"), "driver": _choice("spice none")})),
    ("autostart", _plain("Options", OFF)),
    ("balloon", _plain("Memory", _integer()._replace(wanted="0, or a size in MiB without a unit"))),
    ("bios", _plain("Options", _choice("seabios ovmf", "seabios"))),
    ("cicustom", Schema("Network", {"vendor": SNIPPET})),
    ("cpulimit", _plain("CPU", ValueRule(NUMBER.pattern, "a number from 0 to 128", "0", (0, 128)))),
    ("cpuunits", _plain("CPU", _integer(1, 10_000, "100"))),  # Proxmox lowers larger values to the limit of cgroup v2
    ("efidisk0", Schema("Disk", EFI_DISK, "file")),
    ("hookscript", _plain("", SNIPPET)),
    ("hostpci", Schema("HWType", PCI_DEVICE, "host", 16)),
    (
        "hotplug",
        _plain("HWType", ValueRule(f"[01]|{HOTPLUG}(,{HOTPLUG})*", "0, or a list such as network,disk,usb", "1")),
    ),
    ("hugepages", _plain("", _choice("any 2 1024"))),
    ("ide", Schema("Disk", ATA_DRIVE, "file", 4)),
    ("intel-tdx", _plain("", TEXT)._replace(since=(9, 1))),
    ("ipconfig", Schema("Network", IP_CONFIG, slots=32)),
    ("ivshmem", Schema("", {"size": _integer(1), "name": TEXT})),
    ("keephugepages", _plain("", OFF)),
    ("keyboard", _plain("Options", KEYBOARD)),
    ("kvm", _plain("HWType", ON)),
    ("localtime", _plain("Options", OFF)),
    ("machine", Schema("HWType", {"type": MACHINE, "viommu": _choice("intel virtio")}, "type")),
    ("migrate_downtime", _plain("Options", NUMBER)),
    ("migrate_speed", _plain("Options", _integer(default="0"))),
    ("net", Schema("Network", CARD, "model", 32)),
    ("numa", _plain("CPU", OFF)),
    ("numa", Schema("CPU", NUMA_NODE, slots=8)),
    ("onboot", _plain("Options", OFF)),
    ("ostype", _plain("Options", _choice("l26 other", "other"))),
    ("parallel", _plain("", ValueRule(r"/dev/parport\d+|/dev/usb/lp\d+", "a port such as /dev/parport0"), 3)),
    ("protection", _plain("Options", OFF)),
    ("reboot", _plain("Options", ON)),
    ("rng0", Schema("HWType", RANDOM, "source")),
    ("sata", Schema("Disk", ATA_DRIVE, "file", 6)),
    ("scsi", Schema("Disk", ATA_DRIVE | VIRTIO_DRIVE | {"queues": _integer(2), "scsiblock": OFF}, "file", 31)),
    ("scsihw", _plain("HWType", _choice("lsi lsi53c810 virtio-scsi-pci virtio-scsi-single megasas pvscsi", "lsi"))),
    ("searchdomain", _plain("Network", TEXT)),
    ("serial", _plain("HWType", ValueRule("socket|/dev/[^,]+", "socket, or a path in /dev"), 4)),
    ("shares", _plain("Memory", _integer(0, 50_000, "1000"))),
    ("sockets", _plain("CPU", _integer(1, default="1"))),
    ("spice_enhancements", Schema("", {"foldersharing": OFF, "videostreaming": _choice("off all filter", "off")})),
    ("startup", Schema("Options", dict.fromkeys(("order", "up", "down"), _integer()), "order")),
    ("tablet", _plain("HWType", ON)),
    ("tags", _plain("Options", ValueRule(f"{TAG}(;{TAG})*", "tags made of letters, digits, _, -, + and ."))),
    ("tdf", _plain("Options", OFF)),
    ("tpmstate0", Schema("Disk", {"file": VOLUME, "version": _choice("v1.2 v2.0")}, "file")),
    ("usb", Schema("HWType", {"host": USB_HOST, "mapping": NAME, "usb3": OFF}, "host", 14)),
    ("vcpus", _plain("CPU", _integer(1))),
    ("vga", Schema("HWType", {"type": DISPLAY, "clipboard": _choice("vnc"), "memory": _integer(4, 512)}, "type")),
    ("virtio", Schema("Disk", VIRTIO_DRIVE, "file", 16)),
    ("virtiofs", Schema("Disk", DIRECTORY, "dirid", 10, since=(8, 4))),
    ("vmstatestorage", _plain("Disk", ValueRule(STORAGE, "the name of a storage"))),
    ("watchdog", Schema("HWType", WATCHDOG, "model")),
)
SCHEMAS = {f"{name}{slot}": schema for name, schema in FAMILIES for slot in range(schema.slots) or ("",)}
"""By the full name of each option."""


def family_of(name: str) -> str:
    """Return an option's name without its number."""
    return name.rstrip("0123456789")


def parse_value(name: str, text: str) -> dict[str, str]:
    """Return the normalized properties of an option's value by their full names. Nothing is validated or dropped."""
    schema = SCHEMAS[name]
    if "" in schema.rules:
        return {"": schema.rules[""].normalize(text)} if text else {}

    properties: dict[str, str] = {}
    for written, value in parse_property_string(text).items():
        key = {"": schema.main, "volume": "file"}.get(written, written)
        if family_of(name) == "net" and CARD_MODEL.accepts(key):  # written as virtio=MAC
            properties |= {"model": key, "macaddr": value}
        else:
            properties[key] = schema.rules.get(key, TEXT).normalize(value)
    return properties


def format_value(name: str, properties: Mapping[str, str]) -> str:
    """Return the properties as the web interface of Proxmox writes them. The inverse of `parse_value`."""
    others = dict(properties)
    # The main property comes first and without its name, except in these families.
    names_main_property = family_of(name) in ("usb", "startup", "rng", "watchdog")
    first = "" if names_main_property else others.pop(SCHEMAS[name].main, "")
    if first and "macaddr" in others:
        first += f"={others.pop('macaddr')}"
    return ",".join(filter(None, (first, *(f"{key}={value}" for key, value in others.items()))))

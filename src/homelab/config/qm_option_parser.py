"""Parses VM_OPTIONS and VM_OPTIONS_n, which take the options of `qm set`. Pure."""

import re
from collections.abc import Iterator, Mapping
from difflib import get_close_matches

from homelab.config.k3s_args import PLACEHOLDER, split_command_line
from homelab.config.parsers import BadValue
from homelab.model import MEMBER_TAGS, TAG, TAG_UNFINISHED
from homelab.model.vm_schema import FAMILIES, OFF, SCHEMAS, TEXT, family_of, format_value, parse_value

EXAMPLE = "options of `qm set`, such as --balloon 0 --tags k3s"
MAX_LENGTH = 4096
OPTION = re.compile(r"-+(?P<name>[A-Za-z][\w-]{0,40})(?:=(?P<value>.*))?")
OWN_KEYS = {
    "cipassword": "CLOUD_PASSWORD",
    "ciupgrade": "CLOUD_UPGRADE",
    "ciuser": "CLOUD_USER",
    "cores": "VM_CORES_n",
    "cpu": "VM_CPU_TYPE",
    "ipconfig0": "CLOUD_IP_CONFIG_n",
    "memory": "VM_MEMORY_n",
    "name": "VM_NAME_n",
    "nameserver": "CLOUD_NAMESERVER",
    "node": "NODE_n",
    "smp": "VM_CORES_n",
    "sshkeys": "SSH_PUBKEY_PATH",
    "vmid": "VMID_n",
}
"""The options that have a key of their own in `.env`."""
FORBIDDEN = {
    "delete|revert|force|skiplock|digest": "it is not a setting of the VM",
    "smbios1|vmgenid": "homelab identifies the VM by it",
    "description": "homelab keeps its records in the VM's notes",
    "template|lock|freeze|arch|startdate": "the VM could not run as a k3s node",
    r"unused\d*": "homelab keeps old OS disks there",
    "boot|bootdisk": "homelab finds the OS disk by the boot order",
    "cdrom|ide2|citype": "homelab manages the cloud-init drive",
}
"""A pattern for the names, and the reason."""
OWN_PROPERTIES = (
    (r"net\d+", ("bridge", "tag"), "NETWORK_IFACES_n"),
    ("scsi0|scsi20", ("file", "size", "format"), "STORAGE_n and VM_DISK_SIZE_n"),
    (r"(scsi|sata|virtio|ide)\d+", ("size",), "a storage with a size in GiB, such as tank:300,"),
    ("cicustom", ("user", "meta"), "VM_SETUP_SCRIPT"),
    ("cicustom", ("network",), "CLOUD_IP_CONFIG_n"),
)
"""A pattern for the options, the properties that they must not have, and what to use instead."""


def parse_options(text: str) -> dict[str, str]:
    """Return the normalized value of each option. Raises BadValue."""
    words = split_command_line(text, EXAMPLE, MAX_LENGTH)
    if words and words[0] in ("qm", "sudo"):
        raise BadValue("it contains the command", "only the options that follow `qm set VMID`")
    options: dict[str, str] = {}
    for name, value in _pair_up(words):
        if name == "tags":  # only --tags may be repeated with other values, which add up
            options[name] = _read_tags(f"{options.get(name, '')};{value}")
        elif options.setdefault(name, normalized := _read_value(name, value)) != normalized:
            raise BadValue(f"it has --{name} twice", "the same options, each only once. Join properties with commas")
    return options


def _pair_up(words: list[str]) -> Iterator[tuple[str, str]]:
    """Yield each option with its value. As for `qm`, a boolean without a value is on."""
    place = "the first word"
    while words:
        match = OPTION.fullmatch(words.pop(0))
        if match is None:
            raise BadValue(f"{place} is not an option", f"{EXAMPLE}. Put quotes around a value that contains spaces")
        name = match["name"].lower()
        _check_name(name)

        value = match["value"]
        # The next word is the value unless it looks like an option. The value of --args may start with a single dash.
        if value is None and words and not re.match("--" if name == "args" else r"-\D", words[0]):
            value = words.pop(0)
        elif value is None and SCHEMAS[name].rules.get("", TEXT).pattern == OFF.pattern:  # the option is a boolean
            value = "1"
        if not (value or "").strip(" ,;"):
            raise BadValue(f"--{name} has no value", f"the same options with a value after --{name}")
        while value.endswith((",", ";")) and words and not words[0].startswith("-"):  # a list that contains spaces
            value += words.pop(0)

        yield name, value.strip()
        place = f"the word after the value of --{name}"


def _check_name(name: str) -> None:
    """Raise BadValue unless VM_OPTIONS may have this option. For an unknown one, suggest what was probably meant."""
    without = f"the same options without --{name}"
    if name in OWN_KEYS:
        raise BadValue(f"--{name} has a key of its own", f"{without}, and use {OWN_KEYS[name]} instead")
    for pattern, why in FORBIDDEN.items():
        if re.fullmatch(pattern, name):
            raise BadValue(f"--{name} is not allowed, because {why}", without)
    if name in SCHEMAS:
        return

    family = family_of(name)  # such as usb for usb99, whose number is too high
    if slots := next((schema.slots for known, schema in FAMILIES if known == family and schema.slots), 0):
        wanted = f"the same options with one of --{family}0 to --{family}{slots - 1}"
    elif similar := get_close_matches(name, [*SCHEMAS, *OWN_KEYS], 1, 0.7):
        meant = similar[0]
        wanted = f"{without}, and use {OWN_KEYS[meant]}" if meant in OWN_KEYS else f"the same options with --{meant}"
    else:
        wanted = f"{without}. `qm help set` lists the options"
    raise BadValue(f"--{name} is not an option of `qm set`", wanted)


def _read_tags(text: str) -> str:
    tags = dict.fromkeys(re.findall(r"[^,; ]+", text))
    if reserved := {tag.lower() for tag in tags} & {TAG, TAG_UNFINISHED, *MEMBER_TAGS}:
        raise BadValue(f"homelab sets the tag {min(reserved)} itself", "the same options without that tag")
    return _read_value("tags", ";".join(tags))


def _read_value(name: str, text: str) -> str:
    """Check each property in the option's value, and return the value in its normal form. Raises BadValue."""
    if PLACEHOLDER.search(text):
        why = f"the value of --{name} contains a variable or placeholder, and no shell expands it"
        raise BadValue(why, "the same options with the value itself")

    has_no_properties = "" in SCHEMAS[name].rules
    parts = [text] if has_no_properties else [part.strip() for part in text.split(",")]
    properties: dict[str, str] = {}
    for key, value in (item for part in parts for item in parse_value(name, part).items()):
        _check_property(name, key, value)
        if properties.setdefault(key, value) != value:
            raise BadValue(f"--{name} has two values for {key}", "the same options with only one of them")
    _check_combination(name, properties)
    return format_value(name, properties)


def _check_property(name: str, key: str, value: str) -> None:
    schema = SCHEMAS[name]
    if key == schema.main and value in schema.rules:  # a property's name without `=` was read as the main value
        raise BadValue(f"{value} in --{name} has no value", f"the same options with {value}=VALUE")
    for pattern, keys, instead in OWN_PROPERTIES:
        if key in keys and re.fullmatch(pattern, name):
            subject = "a volume" if key == "file" else f"{key}="
            raise BadValue(f"--{name} cannot have {subject}", f"the same options without it, and use {instead} instead")

    if key not in schema.rules:
        suggested = get_close_matches(key.lower(), schema.rules, 1, 0.7) or schema.rules
        why = f"homelab knows no property {key[:40]} of --{name}" if key else f"a value of --{name} has no name"
        raise BadValue(why, f"the same options with {', '.join(f'{other}=' for other in suggested)} instead")
    if not schema.rules[key].accepts(value):
        subject = f"--{name}" if key == schema.main else f"{key} in --{name}"
        raise BadValue(f"{subject} has an invalid value", f"options where {subject} is {schema.rules[key].wanted}")


def _check_combination(name: str, properties: Mapping[str, str]) -> None:
    volume = properties.get("file", "")
    if "host" in properties and "mapping" in properties:
        raise BadValue(f"--{name} has both a host device and a mapping", "the same options with only one of them")
    if name == "agent" and properties.get("enabled") == "0":
        raise BadValue("homelab needs the guest agent", "the same options without --agent 0")
    if (":iso/" in volume or volume == "none") and properties.get("media") != "cdrom":
        raise BadValue(f"--{name} is not a disk", f"the same options with media=cdrom in --{name}")
    if re.fullmatch(r"[^:]+:[0.]+", volume) and SCHEMAS[name].slots:
        raise BadValue(f"--{name} has the size 0", "the same options with a size in GiB, such as tank:300")

"""Permission checks for a VM's configuration."""

from __future__ import annotations

import re
from collections.abc import Collection, Mapping

from pvelab.proxmox.formats import PROPERTY_FORMATS, split_list, split_property_string
from pvelab.proxmox.responses import ApiError, Caller, bad_parameter, forbidden, refused
from pvelab.proxmox.rules import configs, devices, drives, identities, permissions, storages, volume_names
from pvelab.proxmox.rules.drives import NEW_DISK, Drive
from pvelab.proxmox.schema_additions import TAG_ACCESS
from pvelab.proxmox.state import World

_OPTIONS = {
    "VM.Config.CPU": "cores cpu cpulimit cpuunits numa smp sockets vcpus",
    "VM.Config.Memory": "memory balloon shares allow-ksm",
    "VM.Config.HWType": "acpi hotplug kvm machine scsihw smbios1 tablet vga watchdog audio0 rng0",
    "VM.Config.Options": (
        "agent autostart bios description keyboard localtime migrate_downtime migrate_speed name onboot ostype"
        " protection reboot startdate startup tdf template"
    ),
    "VM.PowerMgmt": "freeze",
    "VM.Config.Cloudinit": " ".join(sorted(configs.CLOUDINIT_OPTIONS)),
    "VM.Config.Disk": "boot bootdisk vmstatestorage",
}
PRIVILEGES = {option: privilege for privilege, options in _OPTIONS.items() for option in options.split()}
NUMBERED = {
    "ipconfig": "VM.Config.Cloudinit",
    "net": "VM.Config.Network",
    "numa": "VM.Config.CPU",
}
MADE_BY_HAND = "custom-"
_CPU = PROPERTY_FORMATS["pve-vm-cpu-conf"]
CLOUDINIT_INSTEAD = "VM.Config.Network"
"""A privilege that also allows changing the cloud-init options. Since Proxmox VE 9.3, it allows only DNS_OPTIONS."""
DNS_OPTIONS = frozenset({"nameserver", "searchdomain"})
JUDGED_BY_VALUE = re.compile(r"tags|(?:unused|serial|usb|hostpci|virtiofs)\d+")


class ConfigAccess:
    """One caller's rights over one VM's configuration."""

    def __init__(self, world: World, caller: Caller, vmid: int, pool: str = "") -> None:
        self.world = world
        self.caller = caller
        self.vmid = vmid
        self.pool = pool

    def check_creation(self, params: Mapping[str, str]) -> None:
        """Check the permission to create the VM, and for anything requested besides its options."""
        if "storage" in params:
            permissions.require(self.world, self.caller, f"/storage/{params['storage']}", "Datastore.AllocateSpace")
        if params.get("ha-managed") == "1":
            permissions.require(self.world, self.caller, "/", "Sys.Console")
        if params.get("start") == "1" and permissions.is_9(self.world.profile.release):
            self._need("VM.PowerMgmt")
        may_allocate = any(
            permissions.has_any(self.world, self.caller, path, ["VM.Allocate"]) for path in self._paths()
        )
        is_replaced = "archive" in params and params.get("force") == "1" and self.vmid in self.world.vms
        if not may_allocate and not (
            is_replaced and permissions.has_any(self.world, self.caller, f"/vms/{self.vmid}", ["VM.Backup"])
        ):
            raise forbidden()

    def check_archive(self, archive: str, options: Collection[str]) -> None:
        """Check the permission to restore the VM from this backup, with these options overridden."""
        for option in sorted(options):
            if drives.is_drive(option):
                raise bad_parameter(option, "option conflicts with option 'archive'")
        if not archive.startswith("/") and self._content(archive) != "backup":
            raise refused(f"unable to use volume {archive} - content type needs to be 'backup'")
        self.check_volume(archive)

    def check_options(self, options: Collection[str]) -> None:
        """Check the permission to set or delete options. Some need root@pam itself, and drives are checked later."""
        for option in options if not self.caller.is_root else ():
            if drives.is_drive(option) or JUDGED_BY_VALUE.fullmatch(option):
                continue
            privilege = PRIVILEGES.get(option) or NUMBERED.get(option.rstrip("0123456789"))
            if privilege is None:
                raise refused(f"only root can set '{option}' config")
            if privilege == "VM.Config.Cloudinit" and (
                option in DNS_OPTIONS or not identities.is_since_9_3(self.world)
            ):
                self._need(privilege, CLOUDINIT_INSTEAD)
            else:
                self._need(privilege)
            if option == "startup":
                permissions.require(self.world, self.caller, "/", "Sys.Modify")

    def check_devices(self, options: Mapping[str, str]) -> None:
        """May a new VM have these ports and devices of the host, and these tags?"""
        for option, value in options.items():
            if not drives.is_drive(option):
                self.check_change(option, None, value)

    def check_change(self, option: str, before: str | None, after: str | None) -> None:
        """Check the permission to change an option from one value to another. None means unset."""
        if self.caller.is_root:
            return
        values = [value for value in (before, after) if value]
        stem = option.rstrip("0123456789")
        if drives.is_drive(option):
            for value in values:
                for privilege in self._drive_privileges(option, value):
                    self._need(privilege)
        elif option == "cpu":
            self._check_model(before or "", after or "")
        elif option == "tags":
            self._need("VM.Config.Options")
            check_tags(self.world, self.caller, before or "", after or "")
        elif stem == "unused":
            self._need("VM.Config.Disk")
        elif stem == "serial":
            self._check_serial_port(option, before, after)
        elif stem in devices.MAPPING_KINDS:
            self._check_device(option, values)
        elif stem == "net" and before:
            self.check_bridges({option: before})

    def check_drives(self, options: Mapping[str, str]) -> dict[str, Drive]:
        """Parse the drive options, and reject an invalid syntax or source."""
        found: dict[str, Drive] = {}
        for option in sorted(options):
            if drives.is_drive(option):
                drive = drives.parse(self.world, option, options[option])
                _check_syntax(option, drive)
                self._check_file(option, drive)
                found[option] = drive
            elif drives.UNUSED.fullmatch(option):
                if self._content(options[option]) != "images":
                    text = f"unable to use volume {options[option]} - content type needs to be 'images'"
                    raise refused(text)
                self.check_volume(options[option])
            elif option == "cicustom" and identities.is_since_9_3(self.world):
                for storage in re.findall(r"=([^:,]+):", options[option]):
                    where = f"/storage/{storage}"
                    permissions.require_any(
                        self.world, self.caller, where, "Datastore.AllocateSpace", "Datastore.Allocate"
                    )
        return found

    def check_bridges(self, options: Mapping[str, str]) -> None:
        """May the VM be put on these bridges? A VLAN has a path of its own, below that of its bridge."""
        for option, value in options.items():
            card = drives.parse_net(self.world, value) if drives.NET.fullmatch(option) else {}
            if bridge := card.get("bridge"):
                vlan = f"/{card['tag']}" if "tag" in card else ""
                permissions.require(self.world, self.caller, f"/sdn/zones/localnetwork/{bridge}{vlan}", "SDN.Use")

    def check_volume(self, volid: str) -> None:
        """May this volume be read?"""
        if volid.startswith("/"):
            if not self.caller.is_root:
                text = "Only root can pass arbitrary filesystem paths. at /usr/share/perl5/PVE/Storage.pm line 651."
                raise refused(text)
            return
        check_volume(self.world, self.caller, volid, self.vmid)

    def _paths(self) -> list[str]:
        return [f"/vms/{self.vmid}", *([f"/pool/{self.pool}"] if self.pool else [])]

    def _need(self, *privileges: str) -> None:
        """Require one of the privileges on the VM or its pool."""
        if not any(permissions.has_any(self.world, self.caller, path, privileges) for path in self._paths()):
            raise forbidden(f"/vms/{self.vmid}, {'|'.join(privileges)}")

    def _drive_privileges(self, option: str, value: str) -> tuple[str, ...]:
        drive = drives.parse(self.world, option, value)
        if drives.is_cloudinit(drive):
            return ("VM.Config.Cloudinit", "VM.Config.CDROM")
        return ("VM.Config.CDROM",) if drives.is_cdrom(drive) else ("VM.Config.Disk",)

    def _check_model(self, before: str, after: str) -> None:
        """Check the permission to use a custom CPU model. Source: PVE/API2/Qemu.pm of 8.4 and 9.2."""
        had, model = (split_property_string(_CPU, text).get("cputype", "") for text in (before, after))
        if model == had or not model.startswith(MADE_BY_HAND):
            return
        if permissions.is_9(self.world.profile.release):
            name = model.removeprefix(MADE_BY_HAND)
            permissions.require(self.world, self.caller, f"/mapping/cpu/{name}", "Mapping.Use")
        else:
            permissions.require(self.world, self.caller, "/nodes", "Sys.Audit")

    def _check_device(self, option: str, values: Collection[str]) -> None:
        """A token may use a mapping, but only root@pam in person may name a device of the host."""
        for device in filter(None, (devices.parse(option, value) for value in values)):
            if device.fields.get("host", "spice").lower() != "spice":
                kind = "non-mapped" if device.kind == "pci" else "real"
                raise refused(f"only root can set '{option}' config for {kind} devices")
            self._need("VM.Config.Disk" if device.kind == "dir" else "VM.Config.HWType")
            if device.mapping:
                permissions.require(self.world, self.caller, f"/mapping/{device.kind}/{device.mapping}", "Mapping.Use")
            if "romfile" in device.fields:
                raise bad_parameter(option, "only root@pam can set 'romfile' option")

    def _check_serial_port(self, option: str, before: str | None, after: str | None) -> None:
        """A serial port that is a socket is harmless; devices of the host are for root@pam in person."""
        if {before, after} <= {None, "socket"}:
            self._need("VM.Config.HWType")
            return
        doing = "delete" if after is None else "set" if before is None else "modify"
        raise refused(f"only root can {doing} '{option}' config for real devices")

    def _check_file(self, option: str, drive: Drive) -> None:
        """Check that the drive's volume is permitted and has the right content type."""
        volid, is_cdrom = drive["file"], drives.is_cdrom(drive)
        new = NEW_DISK.fullmatch(volid)
        if is_cdrom and volid == "cdrom":
            permissions.require(self.world, self.caller, "/", "Sys.Console")
        elif new and not is_cdrom:
            self._check_new_disk(new[1] or "")
        elif volid != "none" and not volid.endswith(":cloudinit"):
            self.check_volume(volid)
            content = self._content(volid) if drives.volume(drive) else "images"
            if content not in ("images", "iso"):
                raise bad_parameter(option, "content type needs to be 'images' or 'iso'")
            if content == "iso" and not is_cdrom and not self._is_old:
                raise bad_parameter(option, "explicit 'media=cdrom' is required for iso images")
        if "import-from" in drive:
            self._check_source(option, drive["import-from"])

    @property
    def _is_old(self) -> bool:
        return self.world.profile.release == storages.RELEASE_BEFORE_IMPORT

    def _content(self, volid: str) -> str:
        storage, name = volume_names.split(volid)
        return volume_names.parse(storages.find(self.world, storage), name).content

    def _check_new_disk(self, name: str) -> None:
        if not name:
            raise refused("no storage ID specified (and no default storage)")
        permissions.require(self.world, self.caller, f"/storage/{name}", "Datastore.AllocateSpace")
        if "images" not in storages.find(self.world, name).content:
            raise bad_parameter("storage", f"storage '{name}' does not support vm images")

    def _check_source(self, option: str, source: str) -> None:
        content = "import" if source.startswith("/") else self._content(source)
        if content == "images":
            raise ApiError(501, f"'import-from' a VM's own disk ({source}) not implemented")
        if content != "import":
            needed = "not an image" if self._is_old else "needs to be 'images' or 'import'"
            raise bad_parameter(option, f"{source} has wrong type '{content}' - {needed}")
        self.check_volume(source)


def check_volume(world: World, caller: Caller, volid: str, vmid: int = 0) -> None:
    """Check the permission to read a volume for a VM. Raises ApiError."""
    name, volume = volume_names.split(volid)
    parsed = volume_names.parse(storages.find(world, name), volume)
    where = f"/storage/{name}"
    if permissions.has_any(world, caller, where, ["Datastore.Allocate"]):
        return
    if parsed.content in ("iso", "vztmpl", "import"):
        permissions.require_any(world, caller, where, "Datastore.AllocateSpace", "Datastore.Audit")
    elif parsed.vmid and parsed.vmid == vmid:
        return
    elif parsed.content == "backup" and parsed.vmid:
        permissions.require(world, caller, where, "Datastore.AllocateSpace")
        permissions.require(world, caller, f"/vms/{parsed.vmid}", "VM.Backup")
    elif parsed.content == "images":
        permissions.require(world, caller, where, "Datastore.Audit")
        permissions.require(world, caller, f"/vms/{parsed.vmid}", "VM.Config.Disk")
    else:
        raise ApiError(500, f"missing privileges to access {volid}")


def registered_tags(world: World) -> frozenset[str]:
    """Return the tags that require Sys.Modify on /."""
    return frozenset(split_list(world.options.get("registered-tags", "")))


def allowed_tags(world: World, caller: Caller) -> frozenset[str]:
    """Return the tags that a caller may use. Source: PVE/GuestHelpers.pm of pve-guest-common."""
    choice, listed = _tag_access(world)
    may_modify = permissions.has_any(world, caller, "/", ["Sys.Modify"])
    found = set(listed) if choice != "none" or may_modify else set()
    if choice in ("free", "existing") or may_modify:
        for vm in world.vms.values():
            if may_modify or permissions.has_any(world, caller, f"/vms/{vm.vmid}", ["VM.Audit"]):
                found |= set(split_list(vm.config.get("tags", "")))
    return frozenset(found | registered_tags(world) if may_modify else found - registered_tags(world))


def check_tags(world: World, caller: Caller, before: str, after: str) -> None:
    """Refuse a change of a VM's tags that takes Sys.Modify on / for one of them."""
    if permissions.has_any(world, caller, "/", ["Sys.Modify"]):
        return
    is_free, allowed = _tag_access(world)[0] == "free", allowed_tags(world, caller)
    for tag in sorted(set(split_list(before)) ^ set(split_list(after))):
        if tag in registered_tags(world) or not (is_free or tag in allowed):
            raise forbidden(f"/, Sys.Modify for modifying tag '{tag}'")


def _tag_access(world: World) -> tuple[str, list[str]]:
    """Parse the option user-tag-access into its mode and its list of tags."""
    given = split_property_string(TAG_ACCESS, world.options.get("user-tag-access", ""))
    return given.get("user-allow", "free"), split_list(given.get("user-allow-list", ""))


def only_root(caller: Caller, params: Mapping[str, str], *names: str) -> None:
    """Refuse options that only root@pam in person may use."""
    for name in names:
        if params.get(name, "0") != "0" and not caller.is_root:
            raise bad_parameter(name, "Only root may use this option.")


def _check_syntax(option: str, drive: Drive) -> None:
    file = drive["file"]
    new = NEW_DISK.fullmatch(file)
    if "import-from" in drive and (not new or float(new[2]) != 0):
        text = "'import-from' requires special syntax - use <storage ID>:0,import-from=<source>"
        raise bad_parameter(option, text)
    is_volume = new or ":" in file or file in ("none", "cdrom")
    if not is_volume and not re.match(r"/dev/.+", file):
        raise bad_parameter(option, f"unable to associate path '{file}' to any storage")

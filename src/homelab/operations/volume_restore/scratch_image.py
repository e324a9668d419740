"""Creates and removes the scratch image. A host has at most one, under a fixed name."""

from homelab.clients.proxmox import unpack_unit
from homelab.clients.ssh import checked
from homelab.operations.volume_restore.scratch_sites import NO_VM, VOLUME_NAME, Site, list_sites
from homelab.volume_backups.archive_reader import ArchiveReader
from homelab.volume_backups.host_access import Host

UNIT_NOT_LOADED = 5


def allocate(host: Host, site: Site, size_bytes: int) -> str:
    """Return the path of the image on this site. A volume is created here, and a file by the unit that fills it."""
    if site.file:
        return site.file
    host.output(["pvesm", "alloc", site.storage.name, NO_VM, VOLUME_NAME, str(-(-size_bytes // 1024))])
    return host.output(["pvesm", "path", site.volume]).strip()


def remove(reader: ArchiveReader, host: Host) -> None:
    """Stop the unit that may still fill the image, and delete the image from every site."""
    host.output(["systemctl", "stop", unpack_unit.NAME], checked.exit_codes(UNIT_NOT_LOADED))
    sites = list_sites(reader, host.name)
    host.output(["rm", "-f", *(site.file for site in sites if site.file)])
    for site in (site for site in sites if not site.file):
        if site.volume in host.output(["pvesm", "list", site.storage.name, "--vmid", NO_VM]).split():
            host.output(["pvesm", "free", site.volume])

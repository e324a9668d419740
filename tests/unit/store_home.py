"""A home whose VM has outgrown `local`. Its host runs make_store.sh and `rm` as far as the listings show them."""

import re

from homelab.clients.proxmox.parsers import AgentFileSystem
from homelab.model import GIB, VolumeRow
from homelab.model.proxmox import StorageUsage
from support.fake_shell import FakeShell, done
from unit.backup_home import LOCAL_LVM, BackupHome, storage

LOCAL = storage("local", "dir", "backup iso", 85, 100)
STORE = "homelab-local-lvm-pve1"


class StoreHome(BackupHome):
    """The VM holds 70 GiB, on disks of 150 GiB in a thin pool of 400 GiB."""

    def __init__(self, state_dir, *added, **options):
        super().__init__(state_dir, *added, **options)
        self.hold(70)
        self.storages["pve1"][0] = LOCAL
        self.contents["pve1", "local-lvm"] = [VolumeRow("local-lvm:vm-107-disk-1", "images", 150 * GIB, 107)]
        self.metadata_percent = 5
        self.script_error = None
        self.scripts = []
        self.frees_gib = 2
        """What deleting any archive of the store frees."""
        self.printed = ""
        """What any command that only reads prints on the host."""

        self.pve.storage_settings.return_value[1]["thinpool"] = "data"
        read_disks = self.pve.disks.side_effect
        self.pve.disks.side_effect = lambda host, listing, *more: (
            self._list_thin_pools() if listing == "lvmthin" else read_disks(host, listing, *more)
        )
        self.pve.run_backup_command.side_effect = self._run
        self.pve.root.side_effect = lambda _host: FakeShell(lambda *_: done(self.printed))

    def hold(self, gib):
        self.file_systems = [AgentFileSystem("/", gib * GIB, 150 * GIB, 0)]

    def add_store(self, used_gib=0, *, pool_free_gib=300, **state):
        store = storage(STORE, "dir", "backup", 300 - used_gib, 300)._replace(**state)
        self.storages["pve1"] = [LOCAL, LOCAL_LVM._replace(free_bytes=pool_free_gib * GIB), store]

    def take_turn_in_full_pool(self):
        """Take a turn in a run that has seen the pool's usage, and return the run's context."""
        pool = self.storages["pve1"][1]
        context = self.open()
        used_bytes = pool.total_bytes - pool.free_bytes
        context.result.storages = (StorageUsage("pve1", pool.name, pool.kind, False, used_bytes, pool.total_bytes),)
        self.take_turn(context)
        return context

    def _list_thin_pools(self):
        return [{"vg": "pve", "lv": "data", "metadata_size": 100, "metadata_used": self.metadata_percent}]

    def _run(self, host, words):
        line = " ".join(words)
        if "make_store.sh" in words:
            self._run_script(words[4], int(words[7]) // 1024)
            return

        self.commands.append((host, line))
        rows = self.contents.get(("pve1", STORE), [])
        deleted = [row for row in rows if re.match("rm ", line) and row.volume.rpartition("/")[2] in line]
        for row in deleted:
            rows.remove(row)
            gain = self.frees_gib * GIB
            self.storages["pve1"][1:] = [
                one._replace(free_bytes=one.free_bytes + gain) for one in self.storages["pve1"][1:]
            ]

    def _run_script(self, mode, size_gib):
        self.scripts.append((mode, size_gib))
        if self.script_error:
            raise self.script_error
        if not any(one.name == STORE and one.is_active for one in self.storages["pve1"]):
            self.add_store()


def list_warnings(context):
    return [call.args[0] for call in context.report.warn.mock_calls]

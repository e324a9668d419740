"""The Proxmox client: one method per operation, over API or SSH. Writes return once their result has been verified."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from typing import TypeVar

from homelab.clients.proxmox import tasks, vm_locks
from homelab.clients.proxmox.connection import Link, Record, unrecorded, vmid_of
from homelab.clients.proxmox.errors import LOOK_THERE, is_denied, is_impatient, is_lock_timeout, is_locked, is_stale
from homelab.clients.proxmox.parsers import rows, text
from homelab.clients.proxmox.queries import Reads
from homelab.clients.proxmox.ssh_transport import Ssh, output, remove_key_file
from homelab.clients.proxmox.transport import Params, Place, Upload, node_of
from homelab.clients.ssh.files import remove_parts, sha256_of
from homelab.errors import HomelabError, Misunderstood, NotThere, Refused, TaskFailed, TimedOut, Undecided, Unreachable
from homelab.model import DRIVE_KEY, MIB, VmConfig, VmStatus, property_string
from homelab.model.proxmox import has_setting
from homelab.model.settings import Secret
from homelab.model.sizes import parse_size, show_size
from homelab.runtime.clock import Clock, Wait, wait_for

Seen = TypeVar("Seen")

SETTLE_S = 120
SERVER_ERROR = 500
LOCK_TRIES = 6
LOCK_PAUSE_S = 5
"""Added to the 10 s for which Proxmox itself waits for a VM's lock in each try."""
POOL_TIMEOUT_S = 30
DOWNLOAD_TIMEOUT_S = 2 * 3600
"""For an image of 600 MB on each of three nodes, on a line of 2 Mbit/s."""
URL_CHECK_TIMEOUT_S = 20
GREP_TRIES = 3
NODES = "/etc/pve/nodes"
CONFIG_TIMEOUT_S = 120
RESIZE_TIMEOUT_S = 300
RESIZE_TRIES = 5
RESIZE_PAUSE_S = 10
PATIENT_START_S = 600
"""How long a patient Proxmox waits for kvm. Whoever starts a VM may stop waiting earlier."""
GRACE_S = 30
"""How long a change may take to become visible, and how much longer than its own timeout a command may run."""
SENT_AFTER_LOCK = ("/config", "/resize", "/status/start")
"""The writes that wait for a VM's backup. None that stops or deletes it: the reasons for that may be gone by then."""


class Proxmox(Reads):
    """The complete client. Reads may go through any node, writes go to the node itself.

    A write raises, the same over API and SSH:
    Refused: Proxmox rejected it. TaskFailed: its task failed. Unreachable: it was not sent.
    TimedOut: it is still running. Undecided: its answer was lost, and reading back does not show it as done.
    """

    def __init__(
        self,
        links: Mapping[str, Link],
        clock: Clock,
        record: Record = unrecorded,
        patience: vm_locks.Patience | None = None,
    ) -> None:
        super().__init__(links, clock, record)
        self._patience = patience or vm_locks.Patience(clock)

    def create_vm(
        self, node: str, params: Mapping[str, str], *, import_path: str | None = None, timeout_s: float = 900
    ) -> VmConfig:
        """Create a VM from API parameters (vmid, name, scsi0, ...) and return its config.

        `import_path` is the absolute path of an image on the node to import scsi0 from. The API refuses
        such a path, so the VM is then created as root over SSH. Raises Refused if the VMID is taken.
        """
        vmid = int(params["vmid"])
        path = f"/nodes/{node}/qemu"

        def send() -> None:
            if import_path is None:
                self._do(node, "POST", path, params, timeout_s)
            else:
                disk = f"{params['scsi0']},import-from={import_path}"
                self._do(node, "POST", path, {**params, "scsi0": disk}, timeout_s, as_root=True)

        def is_made(config: VmConfig) -> bool:
            wanted = {key for key in params if DRIVE_KEY.fullmatch(key)}
            is_whole = wanted <= {drive.key for drive in config.drives} and "lock" not in config.values
            return is_whole and config.name == params.get("name", "")

        return self._ensure("creation", node, vmid, send, self.vm_config, is_made)

    def set_vm(
        self, node: str, vmid: int, values: Mapping[str, str], *, delete: Sequence[str] = (), digest: str = ""
    ) -> VmConfig:
        """Set and delete settings; returns the new config. With `digest`, fails if the config has changed since.

        An empty text deletes the setting, since Proxmox stores none that is empty.
        """
        params = {key: text for key, text in values.items() if text}
        if gone := dict.fromkeys([*delete, *(key for key in values if key not in params)]):
            params["delete"] = ",".join(gone)
        if digest:
            params["digest"] = digest

        def is_set(config: VmConfig) -> bool:
            return all(has_setting(config, key, value) for key, value in values.items()) and not set(delete) & set(
                config.values
            )

        what = f"setting {', '.join([*values, *delete])}"
        return self._ensure(what, node, vmid, lambda: self._configure(node, vmid, params), self.vm_config, is_set)

    def set_password(self, node: str, vmid: int, password: Secret) -> None:
        """Set the cloud-init user's password. It appears in no command line and no message.

        Fails if somebody else changes the VM at the same time.
        """
        params = {"cipassword": password.reveal(), **_digest_of(self.vm_config(node, vmid))}
        self._ensure(
            "setting the password",
            node,
            vmid,
            lambda: self._configure(node, vmid, params),
            self.vm_config,
            lambda config: "cipassword" in config.values,
        )

    def put_disk(
        self,
        node: str,
        vmid: int,
        drive: str,
        disk: str,
        *,
        import_path: str | None = None,
        is_old_lost: bool = False,
        timeout_s: float = 900,
    ) -> VmConfig:
        """Put another disk into a slot of a VM that is off; the one that was there stays in the VM, as an unused disk.

        `disk` is a volume of the VM, or `STORAGE:0,import-from=IMAGE` for a new one; both may have options. For
        `import_path` see create_vm. `is_old_lost`: the present disk is gone from its storage, and the new one may get
        its name. Fails if somebody else changes the VM at the same time.
        """
        before = self.vm_config(node, vmid, is_current=True)
        old = before.volume(drive)
        wanted = property_string(disk).get("", "")
        text = disk if import_path is None else f"{disk},import-from={import_path}"
        params = {drive: text, **_digest_of(before)}
        path = f"/nodes/{node}/qemu/{vmid}/config"

        def is_there(config: VmConfig) -> bool:
            now = config.volume(drive)
            if is_old_lost and now == old:
                return not self.missing_disks(node, vmid, (now,))
            return now == wanted or (wanted.endswith(":0") and now not in ("", old))

        return self._ensure(
            f"another disk as {drive}",
            node,
            vmid,
            lambda: self._do(node, "POST", path, params, timeout_s, as_root=import_path is not None),
            lambda at, number: self.vm_config(at, number, is_current=True),
            is_there,
        )

    def add_disk(self, node: str, vmid: int, slot: str, disk: str, *, timeout_s: float = 900) -> VmConfig:
        """Add a new disk, `STORAGE:GIB` with options, in a slot that is free.

        A running VM may see it only after its next start; until then it is not in the config with `is_current`. Fails
        if somebody else changes the VM at the same time.
        """
        params = {slot: disk, **_digest_of(self.vm_config(node, vmid))}
        path = f"/nodes/{node}/qemu/{vmid}/config"
        return self._ensure(
            f"a disk as {slot}",
            node,
            vmid,
            lambda: self._do(node, "POST", path, params, timeout_s),
            self.vm_config,
            lambda config: config.volume(slot) != "",
        )

    def resize_disk(self, node: str, vmid: int, disk: str, size_bytes: int) -> VmConfig:
        """Grow a disk such as scsi0 to size_bytes. Does nothing if it is already that large.

        Fails if somebody else changes the VM at the same time. Proxmox gives qemu-img 10 s, which is not enough on a
        slow disk or NAS, so it is tried again. Each try asks for 1 MiB more: the file may have grown already, and
        Proxmox notes no size that it does not change.
        """

        def is_large(config: VmConfig) -> bool:
            shown = next((drive.options.get("size", "") for drive in config.drives if drive.key == disk), "")
            return bool(shown) and parse_size(shown) >= size_bytes

        def grow(bytes_wanted: int) -> VmConfig:
            config = self.vm_config(node, vmid)
            if is_large(config):
                return config
            params = {"disk": disk, "size": show_size(bytes_wanted), **_digest_of(config)}
            path = f"/nodes/{node}/qemu/{vmid}/resize"

            def send() -> None:
                try:
                    self._do(node, "PUT", path, params, RESIZE_TIMEOUT_S)
                except (Refused, TaskFailed):  # over SSH, anything that the node says beside it looks like a failure
                    if not is_large(self.vm_config(node, vmid)):
                        raise

            return self._ensure(f"growing {disk}", node, vmid, send, self.vm_config, is_large)

        for tried in range(RESIZE_TRIES - 1):
            try:
                return grow(size_bytes + tried * MIB)
            except TaskFailed as error:
                if not is_impatient(error) or is_lock_timeout(error):
                    raise
            self._clock.sleep(RESIZE_PAUSE_S)
        return grow(size_bytes + (RESIZE_TRIES - 1) * MIB)

    def start_vm(self, node: str, vmid: int, *, timeout_s: float = 120, is_patient: bool = True) -> VmStatus:
        """Start a VM. Does not fail if it is running. Unless `is_patient`, Proxmox gives up after some 30 s."""
        params = {"timeout": PATIENT_START_S} if is_patient else None
        return self._power(node, vmid, "start", lambda now: now.status == "running", timeout_s, params)

    def resume_vm(self, node: str, vmid: int, *, timeout_s: float = 60) -> VmStatus:
        """Resume a paused VM."""
        return self._power(node, vmid, "resume", lambda now: now.qmpstatus == "running", timeout_s)

    def stop_vm(self, node: str, vmid: int, *, timeout_s: float = 60) -> VmStatus:
        """Power a VM off without a shutdown. Does not fail if it is stopped."""
        return self._power(node, vmid, "stop", lambda now: now.status == "stopped", timeout_s)

    def shut_down_vm(self, node: str, vmid: int, *, timeout_s: int = 120) -> VmStatus:
        """Have the VM's system end in order; power it off if that takes longer. Does not fail if it is stopped."""
        params = {"timeout": timeout_s, "forceStop": 1}
        return self._power(node, vmid, "shutdown", lambda now: now.status == "stopped", timeout_s, params)

    def delete_vm(self, node: str, vmid: int, *, timeout_s: float = 300) -> None:
        """Destroy a stopped VM and the disks in its config; returns when the config is gone.

        Backup and replication jobs for the VM are kept, and so are disks that the config does not list. It is no error
        if the VM does not exist, but Refused is raised if it has moved to another node.
        """
        params = {"purge": 0, "destroy-unreferenced-disks": 0}
        try:
            self._do(node, "DELETE", f"/nodes/{node}/qemu/{vmid}", params, timeout_s)
        except NotThere:
            self._check_not_moved(node, vmid)
            return
        except (Undecided, Misunderstood) as lost:
            self._wait_for_tasks(node, vmid, lost)
            if not self._is_gone(node, vmid):
                raise
        wait_for(
            lambda: "gone" if self._is_gone(node, vmid) else "there",
            lambda seen: seen == "gone",
            Wait(
                f"removal of VM {vmid} on {node}",
                GRACE_S,
                self._clock,
                f"qm config {vmid} on {node} shows what is left of it",
            ),
        )

    def unlock_vm(self, node: str, vmid: int) -> None:
        """Remove a VM's lock, if any. Needs root over SSH, since the API cannot do it."""
        root = self.root(node)
        with self._record(f"unlocking VM {vmid}", node, vmid):
            output(root, ["qm", "unlock", str(vmid)])

    def wait_while(self, is_busy: Callable[[], bool], what: str, timeout_s: float) -> None:
        """Wait until `is_busy` returns False. Raises TimedOut."""
        wait_for(is_busy, lambda busy: not busy, Wait(what, timeout_s, self._clock), lambda _: "it still goes on")

    def is_being_changed(self, node: str, vmid: int) -> bool:
        """Does anything hold the lock of the VM's config? Only a write shows that, so the VM is given its own name.

        `qm set` holds the lock while it imports a disk. It is no task, and goes on when its SSH connection is lost.
        """
        config = self.vm_config(node, vmid)
        try:
            self.set_vm(node, vmid, {"name": config.name}, digest=config.digest)
        except (Refused, TaskFailed) as error:
            if not (is_lock_timeout(error) or is_stale(error)):
                raise
            return is_lock_timeout(error)
        return False

    def wait_for_backup(self, node: str, vmid: int) -> None:
        """See vm_locks.wait_for_backup."""
        vm_locks.wait_for_backup(self, node, vmid, self._patience)

    def status_when_free(self, node: str, vmid: int) -> VmStatus:
        """See vm_locks.status_when_free."""
        return vm_locks.status_when_free(self, node, vmid, self._patience)

    def _configure(self, node: str, vmid: int, params: Mapping[str, str]) -> None:
        self._do(node, "PUT", f"/nodes/{node}/qemu/{vmid}/config", params, CONFIG_TIMEOUT_S)

    def _power(
        self,
        node: str,
        vmid: int,
        action: str,
        is_done: Callable[[VmStatus], bool],
        timeout_s: float,
        params: Params | None = None,
    ) -> VmStatus:
        """Run a power action. An error from Proxmox is ignored if the VM is already in the wanted state."""
        path = f"/nodes/{node}/qemu/{vmid}/status/{action}"

        def send() -> None:
            try:
                self._do(node, "POST", path, params, timeout_s + GRACE_S)
            except (Refused, TaskFailed):
                if not is_done(self.vm_status(node, vmid)):
                    raise

        return self._ensure(action, node, vmid, send, self.status_when_free, is_done, GRACE_S)

    def _check_not_moved(self, node: str, vmid: int) -> None:
        where = next((row.node for row in self.cluster_vms() if row.vmid == vmid), node)
        if where != node:
            what = f"removal of VM {vmid} on {node}"
            raise Refused(what, f"it has moved to {where}", "run again to decide on what is there now", status=500)

    def _is_gone(self, node: str, vmid: int) -> bool:
        try:
            self.vm_config(node, vmid)
        except NotThere:
            return True
        return False

    # --- images and disks ----------------------------------------------------------------------------------

    def upload(self, upload: Upload, *, as_root: bool = False) -> str:
        """Upload a file to a storage, verify its sha256, and return the volume ID; with `as_root` always over SSH."""
        transport: Link | Ssh = self.root(upload.node) if as_root else self.link(upload.node)
        size = upload.source.stat().st_size
        try:
            with self._record(f"upload of {upload.place.volume}", upload.node, 0):
                volume = transport.put_file(upload)
        except (Undecided, Misunderstood) as lost:
            if self._size_of(upload.node, upload.place.volume) != size:
                raise lost from lost.__cause__
            return upload.place.volume
        found = self._size_of(upload.node, volume)
        if found != size:
            raise TaskFailed(f"upload of {volume} to {upload.node}", f"it has {found} bytes, not {size}", "run again")
        return volume

    def reaches(self, node: str, url: str) -> bool:
        """Can the node reach the URL? Used before a download, for which the node would wait for hours."""
        try:
            self.check_url(node, url)
        except HomelabError:
            return False
        return True

    def check_url(self, node: str, url: str) -> None:
        """Have the node request the headers of a URL. Raises HomelabError; Refused also if the token may not do it."""
        asked = self.root(node) if self.has_root(node) else self.link(node)  # it keeps the API's server busy meanwhile
        asked.call("GET", f"/nodes/{node}/query-url-metadata", {"url": url}, timeout_s=URL_CHECK_TIMEOUT_S)

    def download_url(self, node: str, place: Place, url: str, sha256: str) -> str:
        """Have the node download a file and verify its sha256; returns the volume ID. The file may exist already."""
        params: Params = {
            "url": url,
            "content": place.content,
            "filename": place.filename,
            "checksum": sha256,
            "checksum-algorithm": "sha256",
        }
        try:
            self._do(node, "POST", f"/nodes/{node}/storage/{place.storage}/download-url", params, DOWNLOAD_TIMEOUT_S)
        except (Undecided, Misunderstood) as lost:
            if self._size_of(node, place.volume) is None:
                raise lost from lost.__cause__
        if self._size_of(node, place.volume) is None:
            raise TaskFailed(f"download of {url} by {node}", f"{place.volume} is not there", "run again")
        return place.volume

    def free_volume(self, node: str, volume: str, timeout_s: float = 120, *, as_root: bool = False) -> None:
        """Delete a volume. It is no error if the volume does not exist."""
        storage = volume.partition(":")[0]
        self._do(node, "DELETE", f"/nodes/{node}/storage/{storage}/content/{volume}", None, timeout_s, as_root=as_root)

    def is_used_by_vms(self, node: str, volume: str, *, except_vmid: int = 0) -> bool:
        """Does any VM config or snapshot refer to the volume? Reads /etc/pve as root over SSH.

        For a node's local storage only the VMs on that node count. The VM `except_vmid` is ignored, and so is the
        section special:cloudinit, which keeps the old values of a running VM's cloud-init drive.
        """
        name = volume.partition(":")[0]
        is_local = any(one.name == name and not one.is_shared for one in self.storages(node))
        folder = f"{NODES}/{node}/" if is_local else NODES
        found = configs_with(volume, _grep_configs(self.root(node), volume))
        return any(file.startswith(folder) and not file.endswith(f"/{except_vmid}.conf") for file in found)

    def remove_parts(self, node: str, volume: str) -> None:
        """Delete partial files left by interrupted uploads of this volume. Needs root over SSH."""
        root = self.root(node)
        remove_parts(root, root.path_of(volume))

    def remove_key_files(self, node: str) -> None:
        """Delete temporary SSH key files left by interrupted commands. Needs root over SSH."""
        remove_key_file(self.root(node))

    def image_path(self, node: str, volume: str) -> str:
        """The volume's path on the node. Needs root over SSH."""
        return self.root(node).path_of(volume)

    def file_sha256(self, node: str, path: str) -> str:
        """Reads the whole file on the node. Needs root over SSH."""
        return sha256_of(self.root(node), path, 600)

    def _size_of(self, node: str, volume: str) -> int | None:
        """The volume's file size; None if the storage does not list it."""
        storage = volume.partition(":")[0]
        listed = self.storage_content(node, storage)
        return next((row.size_bytes for row in listed if row.volume == volume), None)

    # --- resource pools, which any node can change ---------------------------------------------------------

    def pool_comment(self, pool: str) -> str | None:
        """The pool's comment; None if the pool does not exist or the token may not see it."""
        found = rows(self._read("", "/pools"), "/pools")
        return next((text(row, "comment") for row in found if text(row, "poolid") == pool), None)

    def create_pool(self, pool: str, comment: str) -> None:
        """Raises Refused if the pool exists or the token lacks the privilege."""
        self._change_pool("POST", "/pools", {"poolid": pool, "comment": comment})

    def set_pool_comment(self, pool: str, comment: str) -> None:
        """Raises Refused if the pool no longer exists."""
        self._change_pool("PUT", f"/pools/{pool}", {"comment": comment})

    def delete_pool(self, pool: str) -> None:
        """Raises Refused if the pool has members or does not exist."""
        self._change_pool("DELETE", f"/pools/{pool}", None)

    def _change_pool(self, method: str, path: str, params: Params | None) -> None:
        """Send a write to the first reachable node. If none is, raises the last node's error."""
        *others, last = self.links.values()
        for link in others:
            with suppress(Unreachable):
                return self._send(link, method, path, params, POOL_TIMEOUT_S)
        return self._send(last, method, path, params, POOL_TIMEOUT_S)

    # --- sending and verifying writes ----------------------------------------------------------------------

    def _do(
        self, node: str, method: str, path: str, params: Params | None, timeout_s: float, *, as_root: bool = False
    ) -> None:
        """Send a write to the node and wait for its task; with `as_root` always over SSH."""
        transport = self.root(node) if as_root else self.link(node)
        try:
            self._send(transport, method, path, params, timeout_s)
        except (Refused, TaskFailed) as error:
            is_for_root = isinstance(error, TaskFailed) and is_denied(error) and path.endswith("/config")
            if is_for_root and self.link(node).switch_to_ssh(error.problem):
                self._send(transport, method, path, params, timeout_s)
                return
            may_wait = path.endswith(SENT_AFTER_LOCK) and (is_locked(error) or is_stale(error))  # a lock is a change
            again = self._after_lock(node, vmid_of(path, params), params or {}) if may_wait else None
            if again is None:
                raise
            self._send(transport, method, path, again, timeout_s)

    def _after_lock(self, node: str, vmid: int, params: Params) -> Params | None:
        """Wait for the VM's lock to go; then the parameters to send once more. None if more than that has changed."""
        locked = self.vm_config(node, vmid)
        if self.status_when_free(node, vmid).lock:
            return None
        if "digest" not in params:
            return params
        free = self.vm_config(node, vmid)
        is_same = {**locked.values, "lock": ""} == {**free.values, "lock": ""}
        is_as_seen = params["digest"] == free.digest or (params["digest"] == locked.digest and is_same)
        return {**params, "digest": free.digest} if is_as_seen else None

    def _send(self, transport: Link | Ssh, method: str, path: str, params: Params | None, timeout_s: float) -> None:
        """Send a write and wait for its task. Retries while another task holds the VM's lock."""
        for _ in range(LOCK_TRIES - 1):
            try:
                return self._send_once(transport, method, path, params, timeout_s)
            except (Refused, TaskFailed) as error:
                if not is_lock_timeout(error):
                    raise
            self._clock.sleep(LOCK_PAUSE_S)
        return self._send_once(transport, method, path, params, timeout_s)

    def _send_once(
        self, transport: Link | Ssh, method: str, path: str, params: Params | None, timeout_s: float
    ) -> None:
        with self._record(f"{method} {path}", node_of(path), vmid_of(path, params)) as note_task:
            try:
                answer = transport.call(method, path, params, timeout_s=timeout_s)
            except Refused as refused:
                raise _as_task_failure(refused, method, path) from refused
            if answer is not None or _returns_task(transport, method, path):
                tasks.check(answer, f"{method} {path}")
                note_task(answer)
                tasks.wait(transport, answer, clock=self._clock, timeout_s=timeout_s)

    def _ensure(
        self,
        what: str,
        node: str,
        vmid: int,
        send: Callable[[], object],
        read: Callable[[str, int], Seen],
        is_done: Callable[[Seen], bool],
        grace_s: float = 0,
    ) -> Seen:
        """Send a write to a VM, read the result back and return it. Raises TaskFailed if it is not done within grace_s.

        If the answer to the write was lost, the result decides whether it was executed.
        """
        what = f"{what} of VM {vmid} on {node}"
        try:
            send()
        except (Undecided, Misunderstood) as lost:
            self._wait_for_tasks(node, vmid, lost)
            try:
                seen = read(node, vmid)
            except HomelabError as error:
                raise lost from error
            if not is_done(seen):
                raise
            return seen
        try:
            return wait_for(lambda: read(node, vmid), is_done, Wait(what, grace_s, self._clock))
        except TimedOut as error:
            why = "Proxmox reported it as done, but reading it back shows otherwise"
            raise TaskFailed(what, why, f"qm config {vmid} and qm status {vmid} show it") from error

    def _wait_for_tasks(self, node: str, vmid: int, lost: HomelabError) -> None:
        """Wait until the VM has no running tasks. Raises `lost`, the error of the write, if that cannot be read."""
        try:
            wait_for(
                lambda: self.tasks(node, vmid=vmid, is_active=True),
                lambda running: not running,
                Wait(f"tasks of VM {vmid} on {node}", SETTLE_S, self._clock),
            )
        except HomelabError as error:
            raise lost from error


def _returns_task(transport: Link | Ssh, method: str, path: str) -> bool:
    """Must the answer be a UPID? Only over the API: commands over SSH wait for the task themselves."""
    begins_task = path.startswith("/nodes/") and (method == "POST" or (method == "DELETE" and "/qemu/" in path))
    return begins_task and isinstance(transport, Link) and not transport.uses_ssh


def _as_task_failure(refused: Refused, method: str, path: str) -> HomelabError:
    """Turn the error of a failed command into TaskFailed, which the same failure is over the API."""
    is_task = method != "PUT" or path.endswith("/resize")
    is_about_vmid = "already exists" in refused.why or isinstance(refused, NotThere)
    if not is_task or is_about_vmid or refused.status != SERVER_ERROR:
        return refused
    see_log = f"see its log on {node_of(path)}: pvenode task list --errors 1; pvenode task log UPID"
    return TaskFailed(refused.what, refused.why, see_log if refused.cure == LOOK_THERE else refused.cure)


def grep_command(volume: str) -> list[str]:
    """Prints the lines of all guest configs that contain the volume's name, and all section headers."""
    return ["grep", "-rF", "--include=*.conf", "-e", "[", "-e", volume, NODES]


def _grep_configs(root: Ssh, volume: str) -> str:
    """Run grep_command. Tries again on errors, since grep fails if a config is deleted while it runs."""
    for _ in range(GREP_TRIES - 1):
        with suppress(Refused):
            return output(root, grep_command(volume), good=(0, 1))
    return output(root, grep_command(volume), good=(0, 1))


def configs_with(volume: str, printed: str) -> Iterator[str]:
    """Paths of the VM configs that refer to the volume, from the output of grep_command."""
    section = ""
    for line in printed.splitlines():
        file, _, text = line.partition(":")
        if "/qemu-server/" not in file:
            continue
        if text.startswith("["):
            section = f"{file}:{text}"
        elif volume in text and section != f"{file}:[special:cloudinit]":
            yield file


def _digest_of(seen: VmConfig) -> dict[str, str]:
    """The `digest` parameter, with which Proxmox refuses a write if the config has changed since it was read."""
    return {"digest": seen.digest} if seen.digest else {}

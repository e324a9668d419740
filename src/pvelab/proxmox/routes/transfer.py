"""Uploads to a storage, and downloads by the node itself."""

from __future__ import annotations

import asyncio
import ipaddress
import posixpath
import re
import time
from dataclasses import dataclass
from typing import Any
from urllib.parse import unquote, urlsplit

import aiohttp

from pvelab.proxmox import workers
from pvelab.proxmox.responses import ApiError, UploadedFile, bad_parameter, refused
from pvelab.proxmox.routes.call import Call, route
from pvelab.proxmox.rules import storages, volume_names, volumes
from pvelab.proxmox.rules.images import inspect
from pvelab.proxmox.rules.volumes import Place
from pvelab.proxmox.state import Node, Task, World

STORAGE = "/nodes/{node}/storage/{storage}"
ENDINGS = {
    "iso": (re.compile(r".+\.(iso|img)", re.I), "wrong file extension"),
    "vztmpl": (re.compile(r".+\.tar\.(gz|xz|zst|bz2)"), "wrong file extension"),
    "import": (re.compile(r"[a-zA-Z0-9\-.+=_]+\.(ova|ovf|qcow2|raw|vmdk)"), "invalid filename or wrong extension"),
}
CHUNK_BYTES = 1 << 20
WGET_SERVER_ERROR = 8


@dataclass(frozen=True, slots=True)
class Target:
    """The destination of a transfer, and the expected checksum."""

    place: Place
    content: str
    name: str
    checksum: str
    algorithm: str

    @property
    def path(self) -> str:
        """Its path on the node."""
        return posixpath.join(self.place.storage.path, volume_names.FOLDERS[self.content], self.name)


def _target(call: Call, not_a_folder: str, not_its_content: str) -> Target:
    """Return the destination of a request. The text parameters are the error messages. Raises ApiError."""
    place, content = volumes.at(call.world, call.node, call.params["storage"]), call.params["content"]
    if not storages.in_folder(place.storage):
        raise refused(f"can't upload to storage type '{place.storage.type}'{not_a_folder}")
    name = re.sub(r"[^a-zA-Z0-9+=_.\-]", "_", re.split(r"[/\\]", call.params["filename"])[-1])
    pattern, text = ENDINGS[content]
    if not pattern.fullmatch(name):
        raise bad_parameter("filename", text)
    if content not in place.storage.content:
        raise refused(f"storage '{place.storage.name}' {not_its_content.format(content)}")
    return Target(place, content, name, call.params.get("checksum", ""), call.params.get("checksum-algorithm", ""))


async def _check_image(node: Node, target: Target, path: str, task: Task) -> None:
    """Verify the checksum and format of a received file. Raises ApiError."""
    if target.algorithm:
        await _check_sum(node, target, path, task, "", "checksum verified")
    if target.name.endswith(".qcow2") and inspect(node.files.content(path)).format != "qcow2":
        command = f"/usr/bin/qemu-img info '--output=json' {path} -f qcow2"
        task.log.append(f"command '{command}' failed: exit code 1")
        raise refused(f"qemu-img: Could not open '{path}': Image is not in qcow2 format")


async def _check_sum(node: Node, target: Target, path: str, task: Task, what: str, good: str) -> None:
    found = await asyncio.to_thread(node.files.content(path).digest, target.algorithm)
    is_good = found.lower() == target.checksum.lower()
    task.log.append(f"calculating checksum{what}...{f'OK, {good}' if is_good else ''}")
    if not is_good:
        aborting = ", aborting" if what else ""
        raise refused(f"checksum mismatch: got '{found}' != expect '{target.checksum}'{aborting}")


# --- uploads ----------------------------------------------------------------------------------------------------------


@route("POST", f"{STORAGE}/upload")
def upload_without_file(_call: Call) -> None:
    raise refused("missing temporary file name")


async def upload(call: Call, file: UploadedFile, receiver: Node) -> str:
    """Take a file that has arrived at the node `receiver`, which does the work. Returns the UPID. Raises ApiError."""
    arrived = f"/var/tmp/pveupload-{call.world.random.getrandbits(128):032x}"
    receiver.files.make_folder(posixpath.dirname(arrived), parents=True)
    try:
        receiver.files.write(arrived, file.path.read_bytes())
    except OSError as error:
        raise refused(f"write to temporary file failed - {error.strerror}") from error
    finally:
        file.path.unlink()
    try:
        target = _target(call, "", "does not support '{}' content")
        if not call.node.is_up:
            raise refused(_not_activated(target))
    except ApiError:
        receiver.files.remove(arrived)
        raise
    seconds = (
        call.world.timings.copy_s + receiver.files.content(arrived).size_bytes / call.world.timings.import_bytes_per_s
    )

    async def work(task: Task) -> workers.Steps:
        try:
            task.log.append(f"starting file import from: {arrived}")
            await _check_image(receiver, target, arrived, task)
            yield seconds
            _copy(receiver, target, arrived, task)
        finally:
            receiver.files.remove(arrived)

    return await workers.begin(call.world, workers.Job(receiver, "imgcopy", "", call.caller), work)


def _copy(receiver: Node, target: Target, arrived: str, task: Task) -> None:
    content, node = receiver.files.content(arrived), target.place.node
    command = f"cp -- {arrived} {target.path}"
    if node is not receiver:
        command = f"/usr/bin/scp {_ssh_options(node)} -p -- {arrived} [{node.address}]:{target.path}"
    task.log += [
        f"target node: {node.hostname}",
        f"target file: {target.path}",
        f"file size is: {content.size_bytes}",
        f"command: {command}",
    ]
    try:
        node.files.make_folder(posixpath.dirname(target.path), parents=True)
        node.files.write(target.path, content)
    except OSError as error:
        raise refused(f"import failed: cp: error writing '{target.path}': {error.strerror}") from error
    task.log.append("finished file import successfully")


def _not_activated(target: Target) -> str:
    """Return the error for a target node to which the receiving node cannot log in."""
    node, storage = target.place.node, target.place.storage.name
    command = f"/usr/bin/ssh {_ssh_options(node)} {node.address} -- /usr/sbin/pvesm status --storage {storage}"
    return f"can't activate storage '{storage}' on node '{node.hostname}': command '{command}' failed: exit code 255"


def _ssh_options(node: Node) -> str:
    known_hosts = f"/etc/pve/nodes/{node.hostname}/ssh_known_hosts"
    trust = f"-o HostKeyAlias={node.hostname} -o UserKnownHostsFile={known_hosts} -o GlobalKnownHostsFile=none"
    return f"-o BatchMode=yes {trust}"


# --- downloads --------------------------------------------------------------------------------------------------------


@route("POST", f"{STORAGE}/download-url")
async def download(call: Call) -> str:
    target = _target(call, ", not a file based storage!", "is not configured for content-type '{}'")
    url, node = call.params["url"], call.node

    async def work(task: Task) -> workers.Steps:
        task.log.append(f"downloading {url} to {target.path}")
        if node.files.exists(target.path):
            if not target.algorithm:
                raise refused(f"refusing to override existing file '{target.path}'")
            good = "got correct file already, no need to download"
            await _check_sum(node, target, target.path, task, " of existing file", good)
            return
        yield call.world.timings.download_s
        await _download(call.world, target, url, task)

    return await workers.begin(call.world, workers.Job(node, "download", target.name, call.caller), work)


async def _download(world: World, target: Target, url: str, task: Task) -> None:
    stamp = time.strftime("%Y-%m-%d %H:%M:%S", time.gmtime(world.clock.now()))
    task.log.append(f"--{stamp}--  {url}")
    files, temporary = target.place.node.files, f"{target.path}.tmp_dwnl.{task.pid}"
    files.make_folder(posixpath.dirname(temporary), parents=True)
    try:
        await _fetch(target.place.node, url, temporary, task)
        await _check_image(target.place.node, target, temporary, task)
        files.rename(temporary, target.path)
    finally:
        if files.exists(temporary):
            files.remove(temporary)
    task.log.append(f"download of '{url}' to '{target.path}' finished")


async def _fetch(node: Node, url: str, temporary: str, task: Task) -> None:
    server = urlsplit(url)
    where = f"{server.hostname}:{server.port or (443 if server.scheme == 'https' else 80)}"
    _check_reachable(url)
    try:
        async with aiohttp.ClientSession() as session, session.get(url) as answer:
            task.log.append(f"Connecting to {where}... connected.")
            task.log.append(f"HTTP request sent, awaiting response... {answer.status} {answer.reason}")
            if answer.status != 200:
                raise refused(f"download failed: exit code {WGET_SERVER_ERROR}")
            writer = node.files.open_writer(temporary)
            async for chunk in answer.content.iter_chunked(CHUNK_BYTES):
                writer.write(chunk)
            writer.close()
    except aiohttp.ClientConnectorError:
        raise refused(f"download failed: Connecting to {where}... failed: Connection refused.") from None
    except aiohttp.ClientError as error:
        raise refused(f"download failed: Connection closed: {error}") from None
    except OSError as error:
        raise refused(f"download failed: {temporary}: {error.strerror}") from error


@route("GET", "/nodes/{node}/query-url-metadata")
async def query_url(call: Call) -> dict[str, Any]:
    url = call.params["url"]
    try:
        _check_reachable(url)
        async with aiohttp.ClientSession() as session, session.head(url, allow_redirects=True) as answer:
            if answer.status != 200:
                raise refused(f"invalid server response: '{answer.status} {answer.reason}'")
            shown: dict[str, Any] = {"filename": posixpath.basename(unquote(urlsplit(url).path))}
            if "Content-Length" in answer.headers:
                shown["size"] = int(answer.headers["Content-Length"])
            if "Content-Type" in answer.headers:
                shown["mimetype"] = answer.headers["Content-Type"].partition(";")[0]
            return shown
    except (aiohttp.ClientError, OSError):
        text = f"500 Can't connect to {urlsplit(url).netloc} (Connection refused)"
        raise refused(f"invalid server response: '{text}'") from None


def _check_reachable(url: str) -> None:
    """Check the address, because emulated nodes can reach only loopback."""
    host = urlsplit(url).hostname or ""
    try:
        is_near = ipaddress.ip_address(host).is_loopback
    except ValueError:
        is_near = False
    if not is_near:
        raise refused(f"download failed: wget: unable to resolve host address '{host}'")

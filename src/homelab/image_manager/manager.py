"""Brings the verified cloud image to the nodes that need it, and removes older ones."""

from __future__ import annotations

import logging
import threading
from collections.abc import Sequence

from homelab.clients.proxmox import image_storage
from homelab.clients.proxmox.client import Proxmox
from homelab.clients.proxmox.image_storage import checksum_in
from homelab.clients.proxmox.transport import Place, Upload
from homelab.compat import OPENED, shows_call
from homelab.context import Context
from homelab.context.lifecycle import cache_folder
from homelab.errors import HomelabError, Interrupted, NodeFailed, TimedOut, Undecided, Unreachable
from homelab.image_manager.source import ImageSource, progress_of
from homelab.model import DAY_S, Action, ImageOnNode, KnownImage, NodePlan, Plan, StorageState
from homelab.model.settings import NodeConfig

# --- how old a VM's image is ------------------------------------------------------------------------------------------


def _with_image_note(node: NodePlan, published: KnownImage) -> NodePlan:
    """Add a note to a kept VM that was created from another image. It is not replaced for that."""
    made_from = node.facts.past.image
    if node.action is not Action.KEEP or made_from is None:
        return node
    return node._replace(note="; ".join(filter(None, (node.note, image_age(made_from, published)))))


def image_age(made_from: KnownImage, published: KnownImage) -> str:
    """Such as "image 12 days newer at ISO_URL"; empty where it is the same."""
    if published.sha256.startswith(made_from.sha256):
        return ""
    if made_from.published_at is None or published.published_at is None:
        return "another image at ISO_URL"
    days = round((published.published_at - made_from.published_at) / DAY_S)
    return f"image {abs(days)} day{'s' * (abs(days) != 1)} {'older' if days < 0 else 'newer'} at ISO_URL"


# --- older images -----------------------------------------------------------------------------------------------------


logger = logging.getLogger(__name__)


def remove_older(pve: Proxmox, node: str, place: Place) -> tuple[str, ...]:
    """Remove older versions of the image; returns their volumes. If a check fails, they stay.

    Only files whose name has homelab's pattern with their own checksum are removed, and only if no VM uses them, for
    example as a CD. Reading that from the VMs' configs takes root over SSH.
    """
    try:
        rows = pve.storage_content(node, place.storage, content=place.content)
        return tuple(
            row.volume for row in rows if _remove_unused(pve, node, row.volume, checksum_in(row.volume, place))
        )
    except HomelabError as error:
        logger.info("%s: images beside %s stay: %s", node, place.volume, error)
        return ()


def _remove_unused(pve: Proxmox, node: str, volume: str, checksum: str) -> bool:
    if not checksum or pve.is_used_by_vms(node, volume):
        return False
    if not pve.file_sha256(node, pve.image_path(node, volume)).startswith(checksum):
        return False
    pve.free_volume(node, volume)
    return True


# --- bringing it ------------------------------------------------------------------------------------------------------


UNKNOWN_SHA256 = "0" * 64
"""Stands for a checksum that is not known."""
NO_FURTHER_ATTEMPT = (TimedOut, Undecided, Interrupted)
"""After these the transfer may still be going on, or the run is ending, so no other way is tried."""


class ImageManager:
    """Brings one image to all nodes, to at most MAX_PARALLEL at a time."""

    @shows_call(f"{OPENED}ImageManager(context)")
    def __init__(self, context: Context) -> None:
        self.pve = context.pve
        self.image = context.config.image
        self.clock = context.clock
        self.say = context.report.progress
        self.slots = threading.Semaphore(context.config.policy.max_parallel)
        self._is_dry_run = context.is_dry_run
        self._source = ImageSource(self.image, cache_folder(), self.clock, self.say)
        self._places: dict[str, threading.Lock] = {}
        self._places_lock = threading.Lock()
        self._used: dict[str, tuple[str, Place]] = {}

    def check_source(self) -> bool:
        """True; raises HomelabError if the image has no trusted checksum, unless IMAGE_UNVERIFIED is set."""
        return self.image.is_unverified or bool(self._source.published())

    def check_place(self, node: NodeConfig, node_storages: Sequence[StorageState]) -> Place:
        """The place for the image; raises HomelabError if it has no room, or if the file is no disk image.

        It is no error if this machine cannot reach the image, since the node may.
        """
        sha256 = self._source.known_sha256 or UNKNOWN_SHA256
        place = image_storage.choose(self.pve, node, node_storages, self.image.name, sha256)
        rows = self.pve.storage_content(node.name, place.storage, content=place.content)
        if not any(row.volume == place.volume for row in rows):
            self._check_file(place)
            image_storage.check_room(node, node_storages, place, self._source.size_bytes())
        return place

    def _check_file(self, place: Place) -> None:
        try:
            self._source.check_kind(place.filename)
        except HomelabError as error:
            raise NodeFailed(error.what, error.why, error.cure) from error

    def size_bytes(self) -> int:
        return self._source.size_bytes()

    def newest(self) -> KnownImage | None:
        """The image that new systems are made from now; None if that is not known before it is downloaded."""
        return None if self.image.is_unverified else self._source.published()

    @shows_call("images.note_age(plan)")
    def note_age(self, plan: Plan) -> Plan:
        """Add a note to each VM that was created from another image than the one published now.

        Only done in dry runs and in runs that need the image anyway.
        """
        if self.image.is_unverified or not (self._is_dry_run or any(node.makes_vm for node in plan.nodes)):
            return plan
        try:
            published = self._source.published(1)
        except HomelabError:
            return plan
        return plan._replace(nodes=tuple(_with_image_note(node, published) for node in plan.nodes))

    def ensure(self, node: NodeConfig) -> ImageOnNode:
        """Make sure that the verified image is on the node; returns how to import it there. Raises HomelabError."""
        self.say(f"{node.name}: checking the image")
        published = self._source.published()
        node_storages = self.pve.storages(node.name)
        place = image_storage.choose(self.pve, node, node_storages, self.image.name, published.sha256)
        with self._lock(place.volume if place.is_shared else f"{node.name}/{place.volume}"):
            is_in_use = place.is_shared and place.volume in self._used  # VMs of this run may be reading it
            if not is_in_use and not self._is_present(node, place):
                with self.slots:
                    self._transfer(node, place)
            self._used[place.volume if place.is_shared else node.name] = (node.name, place)
        size = self._disk_bytes(node, place)
        if place.content == "import" and not self.pve.uses_ssh(node.name):
            return ImageOnNode(place.volume, needs_root=False, disk_bytes=size, known=published)
        path = self.pve.image_path(node.name, place.volume)
        return ImageOnNode(path, needs_root=True, disk_bytes=size, known=published)

    def remove_old_images(self) -> None:
        """At the end of a run: remove older images, where this run used a new one."""
        for node, place in self._used.values():
            for volume in remove_older(self.pve, node, place):
                self.say(f"{node}: removed the old image {volume}")

    def _disk_bytes(self, node: NodeConfig, place: Place) -> int:
        try:
            return self.pve.disk_bytes(node.name, place.volume)
        except HomelabError:
            return 0

    def _lock(self, key: str) -> threading.Lock:
        with self._places_lock:
            return self._places.setdefault(key, threading.Lock())

    # --- checking the copy on the node -----------------------------------------------------------------------

    def _is_present(self, node: NodeConfig, place: Place) -> bool:
        """The checksum in the name is not trusted: the node hashes the file."""
        rows = self.pve.storage_content(node.name, place.storage, content=place.content)
        if not any(row.volume == place.volume for row in rows):
            return False
        try:
            path = self.pve.image_path(node.name, place.volume)
            return self.pve.file_sha256(node.name, path) == self._source.published().sha256
        except HomelabError:
            return False

    # --- bringing it -----------------------------------------------------------------------------------------

    def _transfer(self, node: NodeConfig, place: Place) -> None:
        """Let the node download it, else upload it by the API, else copy it over SSH."""
        self._source.check_kind(place.filename)
        if not self.image.is_unverified and self._download_on_node(node, place):
            return
        progress = progress_of(f"{node.name}: upload of {self.image.name}", self.say, self.clock)
        upload = Upload(self._source.local_copy(), node.name, place, self._source.published().sha256, progress)
        try:
            self.pve.upload(upload)
        except NO_FURTHER_ATTEMPT:
            raise
        except HomelabError as refused:
            if self.pve.uses_ssh(node.name):
                raise
            try:
                self.pve.upload(upload, as_root=True)
            except Unreachable:
                raise refused from None
        self.say(f"{node.name}: image uploaded to {place.volume}")

    def _download_on_node(self, node: NodeConfig, place: Place) -> bool:
        """False if the node cannot download it."""
        if not self.pve.reaches(node.name, self.image.url):
            return False
        sha256 = self._source.published().sha256
        self.say(f"{node.name}: downloading the image")
        try:
            self.pve.download_url(node.name, place, self.image.url, sha256)
        except NO_FURTHER_ATTEMPT:
            raise
        except HomelabError:
            return False
        self.say(f"{node.name}: image downloaded by the node to {place.volume}")
        return True

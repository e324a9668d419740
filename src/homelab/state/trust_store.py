"""Identities that are stored between runs: k3s clusters, SSH host keys and TLS certificates."""

import json
import shlex
import threading
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import NamedTuple

from homelab.errors import Misunderstood, Problem, join_hints, run_hint
from homelab.model import DataDisk, KnownCluster, KnownServer
from homelab.runtime.invocation import command
from homelab.state.files import (
    DAMAGED,
    UNREADABLE,
    read_json,
    read_text_or_empty,
    remove_file,
    replace_file,
    write_json,
)

# --- the k3s cluster --------------------------------------------------------------------------------------------------


K3S_FILE = "k3s.json"


class ClusterStore(NamedTuple):
    """Stores the known k3s cluster in one file of the state directory. A dry run writes nothing."""

    directory: Path
    is_read_only: bool = False

    @property
    def path(self) -> Path:
        return self.directory / K3S_FILE

    def load(self) -> KnownCluster | None:
        """Return the stored cluster, or None if there is none yet. Raises Misunderstood if the file cannot be read."""
        try:
            document = read_json(self.path)
            servers = tuple(
                KnownServer(str(server["name"]), str(server["uuid"]), tuple(map(str, server["addresses"])))
                for server in document["servers"]
            )
            first, *others = map(str, document["authorities"])  # an empty list raises ValueError, and counts as damage
            return KnownCluster((first, *others), servers, str(document.get("uid", "")))
        except FileNotFoundError:
            return None
        except OSError as error:
            raise self._unreadable(error.strerror or type(error).__name__) from error
        except DAMAGED as error:
            raise self._unreadable("the file is damaged or has an unknown format") from error

    def keep(self, cluster: KnownCluster) -> None:
        """Store the cluster if it has changed. Raises Failed if that fails."""
        if self.is_read_only or cluster == self.load():
            return
        servers = [
            {"name": server.name, "uuid": server.uuid, "addresses": list(server.addresses)}
            for server in cluster.servers
        ]
        fields = {"authorities": list(cluster.ca_hashes), "servers": servers, "uid": cluster.uid}
        write_json(self.path, fields)

    def forget(self) -> None:
        """Delete the file. Raises Failed if that fails."""
        remove_file(self.path)

    def _unreadable(self, why: str) -> Misunderstood:
        return Misunderstood(
            "cannot read which k3s cluster the last run used",
            f"{self.path}: {why}",
            run_hint(
                "Check that K3S_EXISTING_NODE_IP points to the right cluster. Then delete the file and try again:",
                f"rm {shlex.quote(str(self.path))}",
            ),
        )


# --- SSH host keys of VMs ---------------------------------------------------------------------------------------------


GUESTS_FILE = "guests.json"
DATA_DISK_OF = "data disk of "
"""The prefix of an entry that has a VM's data disk in place of its host key."""
MAX_KEYS = 200


@dataclass(frozen=True, slots=True)
class GuestKeyStore:
    """The public host keys of the VMs that runs have seen in this Proxmox cluster, by SMBIOS UUID. Thread-safe.

    They are stored in one file of the state directory. A recreated VM has a new UUID, so its new key is not mistaken
    for a changed one. With `is_read_only`, as in a dry run, nothing is stored.
    """

    directory: Path
    is_read_only: bool = False
    _lock: threading.Lock = field(default_factory=threading.Lock, compare=False, repr=False)

    def load(self, uuid: str) -> str:
        """Return the key as its type and base64 text, or an empty string if none is stored."""
        return self._read().get(uuid, "")

    def keep(self, uuid: str, key: str) -> None:
        """Store a VM's key, and drop the oldest if there are more than MAX_KEYS. Raises Failed if that fails."""
        with self._lock:
            keys = self._read()
            if self.is_read_only or not uuid or keys.get(uuid) == key:
                return
            keys.pop(uuid, None)  # so that the entry moves to the end, and counts as the newest
            self._write({**keys, uuid: key})

    def save_data_disk(self, uuid: str, disk: DataDisk) -> None:
        """Store which disk holds a VM's k3s data, since its notes may come from an older backup.

        Raises Failed.
        """
        self.keep(f"{DATA_DISK_OF}{uuid}", f"{disk.volume} {int(disk.since)}")

    def data_disk(self, uuid: str) -> DataDisk | None:
        """Return the VM's stored data disk, or None if there is none."""
        volume, _, since = self.load(f"{DATA_DISK_OF}{uuid}").partition(" ")
        return DataDisk(volume, float(since)) if uuid and since.isdecimal() else None

    def has_seen(self, uuid: str) -> bool:
        """Return whether a run has seen a VM with this UUID."""
        return uuid in self._read()

    def record_seen(self, uuids: Iterable[str]) -> None:
        """Record that these VMs exist, even if their host keys are unknown. Raises Failed if that fails."""
        with self._lock:
            keys = self._read()
            if unseen := [uuid for uuid in uuids if uuid and uuid not in keys]:
                self._write({**keys, **dict.fromkeys(unseen, "")})

    def _read(self) -> dict[str, str]:
        """Return the keys by UUID. The result is empty if the file is missing or cannot be parsed."""
        try:
            keys = read_json(self.directory / GUESTS_FILE)
            return {str(uuid): str(key) for uuid, key in keys.items()}
        except UNREADABLE:
            return {}

    def _write(self, keys: dict[str, str]) -> None:
        """Write the newest MAX_KEYS keys to the file."""
        write_json(self.directory / GUESTS_FILE, dict([*keys.items()][-MAX_KEYS:]))


# --- certificates and host keys of Proxmox hosts and k3s servers ------------------------------------------------------


CERTIFICATES = "certificates.json"
KNOWN_HOSTS = "known_hosts"
BY_SSH = "by SSH "
"""The prefix of an address whose fingerprint was read over SSH rather than confirmed by the user."""


class TrustStore(NamedTuple):
    """The certificates and host keys that homelab trusts. They are not secret, but only their owner may change them."""

    directory: Path

    @property
    def known_hosts(self) -> Path:
        """The file of host keys, in OpenSSH format."""
        return self.directory / KNOWN_HOSTS

    def read_problem(self) -> Problem | None:
        """Return a problem if the files cannot be read, in which case nothing is trusted. Otherwise return None."""
        try:
            self._read_certificates()
            with suppress(FileNotFoundError):
                self.known_hosts.read_bytes()
        except OSError as error:
            return _unreadable_store(error.filename or str(self.directory), error.strerror or type(error).__name__)
        except DAMAGED:
            return _unreadable_store(str(self.directory / CERTIFICATES), "the file is damaged or has an unknown format")
        return None

    def certificate(self, host: str, port: int, *, is_confirmed: bool = False) -> str | None:
        """Return the trusted certificate's SHA-256 fingerprint (32 pairs with colons), or None if there is none.

        With `is_confirmed`, ignore a fingerprint that was read over SSH rather than confirmed by the user.
        """
        fingerprints = self._certificates()
        endpoint = _endpoint(host, port)
        return fingerprints.get(endpoint) or (None if is_confirmed else fingerprints.get(f"{BY_SSH}{endpoint}"))

    def save_certificate(self, host: str, port: int, fingerprint: str, *, is_confirmed: bool = True) -> None:
        """Store a fingerprint, replacing an earlier one for this endpoint. Raises Failed if that fails."""
        endpoint = _endpoint(host, port)
        fingerprints = self._certificates()
        for key in (endpoint, f"{BY_SSH}{endpoint}"):
            fingerprints.pop(key, None)
        fingerprints[endpoint if is_confirmed else f"{BY_SSH}{endpoint}"] = fingerprint
        replace_file(self.directory / CERTIFICATES, json.dumps(fingerprints, indent=1, sort_keys=True))

    def keep_host_key(self, name: str, key: str) -> None:
        """Store a host key (type and base64 text), replacing one of the same type. Raises Failed."""
        key_type = key.partition(" ")[0]
        lines = read_text_or_empty(self.known_hosts).splitlines()
        others = [line for line in lines if line.split()[:2] != [name, key_type]]
        replace_file(self.directory / KNOWN_HOSTS, "\n".join([*others, f"{name} {key}"]))

    def _certificates(self) -> dict[str, str]:
        try:
            return self._read_certificates()
        except UNREADABLE:
            return {}

    def _read_certificates(self) -> dict[str, str]:
        """Return the fingerprints by endpoint, or none if the file is missing.

        Raises OSError, ValueError or AttributeError if the file cannot be read or parsed.
        """
        try:
            fingerprints = read_json(self.directory / CERTIFICATES)
        except FileNotFoundError:
            return {}
        return {str(endpoint): str(fingerprint) for endpoint, fingerprint in fingerprints.items()}


def _unreadable_store(file: str, why: str) -> Problem:
    return Problem(
        "cannot read the trusted host keys and certificates",
        f"{file}: {why}",
        join_hints(
            "Make the file readable for this user.",
            run_hint(
                "If it is damaged, delete it, then verify and trust the fingerprints again:",
                f"rm {shlex.quote(file)}",
                command("trust"),
            ),
        ),
    )


def _endpoint(host: str, port: int) -> str:
    return f"[{host.lower()}]:{port}"

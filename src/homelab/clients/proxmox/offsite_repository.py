"""Uses the off-site repository through a Proxmox host, on which host_programs/offsite_main.py runs restic."""

import base64
import hashlib
import json
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple

from homelab.clients.proxmox.host_programs.source import join_modules
from homelab.clients.proxmox.ssh_transport import SshTransport, node_command_error
from homelab.clients.ssh import checked
from homelab.errors import Failed, run_hint
from homelab.model.offsite import Contents, Copy, SendState
from homelab.model.settings import OffsiteConfig

TIMEOUT_S = 1800
"""Enough to install restic, or to download a backup of the cluster's state."""
UNIT_NOT_ACTIVE, UNIT_NOT_LOADED = (3, 4), 5
UNUSABLE = "cannot use the off-site repository"


class NoRepository(Failed):
    """The server answers, and has no repository at that address."""


class WrongPassphrase(Failed):
    """The repository exists."""


class DamagedCopy(Failed):
    """Another attempt would fail too."""


class Upload(NamedTuple):
    """A file to send. Either `command` prints it on the host, or it has this `content`."""

    name: str
    saved_at: int
    command: Sequence[str] = ()
    content: str = ""
    label: str = ""
    is_archive: bool = False


@dataclass(frozen=True)
class Repository:
    """The repository as one host reaches it. Each method raises Failed."""

    settings: OffsiteConfig
    host: str
    root: SshTransport
    forward: Callable[[Sequence[str]], Sequence[str]] = list
    """Makes a command run on the host, if `root` is on another one."""
    may_install: bool = True

    def read_contents(self) -> Contents:
        return _parse_contents(self._ask("list"))

    def fetch(self, copy: Copy) -> bytes:
        """Return a file that fits into memory."""
        return base64.b64decode(self._ask("fetch", id=copy.id, name=copy.name)["content"])

    def has_all_data(self) -> bool:
        """Return whether the server has every pack that a snapshot needs. This does not read them."""
        return bool(self._ask("verify")["is_whole"])

    def claim(self, cluster_id: str, *, private_key: str, public_key: str, is_new: bool) -> None:
        """Become the only writer, and leave a key there. With `is_new`, create the repository first."""
        self._ask("claim", cluster=cluster_id, content=private_key, label=public_key, is_new=is_new)

    def provide(self) -> None:
        """Give all hosts what the command of `format_download` needs."""
        self._ask("provide", program=_read_program())

    def start_upload(self, cluster_id: str, uploads: Sequence[Upload], expired: Sequence[Copy]) -> None:
        """Start the unit that sends what is missing of these files, and forgets the expired copies."""
        files = [
            {
                "name": upload.name,
                "saved_at": upload.saved_at,
                "command": list(upload.command),
                "content": upload.content,
                "label": upload.label,
                "is_archive": upload.is_archive,
            }
            for upload in uploads
        ]
        order = {"cluster": cluster_id, "uploads": files, "expired": [copy.id for copy in expired]}
        self._ask("provide", program=_read_program(), order=order)
        unit = ["systemd-run", f"--unit={self._name}", "--collect", "--quiet", "--nice=19"]
        self._run([*unit, *_format_call(self.settings, "send")])

    def stop_upload(self) -> None:
        self._run(["systemctl", "stop", self._name], checked.exit_codes(UNIT_NOT_LOADED))

    def read_state(self) -> SendState:
        """Return what the uploads have noted. This does not contact the repository."""
        activity = self._run(["systemctl", "is-active", self._name], checked.exit_codes(*UNIT_NOT_ACTIVE))
        is_sending = activity.split()[-1:] not in (["inactive"], ["failed"])
        try:
            fields = _parse_last_line(self._run(["cat", f"/var/lib/{self._name}/state.json"], checked.missing_paths))
        except ValueError:  # the next upload writes it
            fields = {}
        return SendState(
            contents=_parse_contents(fields),
            listed_at=fields.get("listed_at", 0),
            is_sending=is_sending,
            ordered=fields.get("ordered", ()),
            error=fields.get("error", ""),
            is_taken_over=fields.get("kind") == "taken",
            failed_at=fields.get("failed_at", 0),
            failing_since=fields.get("failing_since", 0),
            checked_at=fields.get("checked_at", 0),
            check_error=fields.get("check_error", ""),
            damaged_at=fields.get("damaged_at", 0),
            is_unrepaired=fields.get("is_unrepaired", False),
            stored_bytes=fields.get("stored_bytes", 0),
        )

    def remove_from_host(self) -> None:
        """Stop the upload, and delete the secrets and the cache. The repository stays as it is."""
        self.stop_upload()
        self._run(format_removal(self.settings))

    @property
    def _name(self) -> str:
        return _name_repository(self.settings)

    def _run(self, command: Sequence[str], accept: checked.Accept | None = None) -> str:
        return checked.output(self.root, self.forward(command), node_command_error, accept=accept, timeout_s=TIMEOUT_S)

    def _ask(self, verb: str, **fields: object) -> dict[str, Any]:
        settings = {
            "address": self.settings.address,
            "passphrase": self.settings.passphrase.reveal() if self.settings.passphrase else "",
            "login": self.settings.login.reveal() if self.settings.login else "",
            "mbit": self.settings.mbit or 0,
        }
        request = json.dumps({"settings": settings, "may_install": self.may_install, **fields}).encode()
        command = ["python3", "-I", "-c", _read_program(), verb, self._name]

        printed = bytearray()
        result = self.root.stream(self.forward(command), printed.extend, stdin=request, timeout_s=TIMEOUT_S)
        try:
            answer = _parse_last_line(printed.decode(errors="replace"))
        except ValueError:
            raise Failed(f"{UNUSABLE} on {self.host}", checked.Failure(command, result).why) from None
        if "failure" in answer:
            raise self._describe_failure(answer["failure"], answer["kind"])
        return answer

    def _describe_failure(self, why: str, kind: str) -> Failed:
        if kind == "missing":
            return NoRepository(UNUSABLE, f"there is none at {self.settings.address}", "Check the address.")
        if kind == "passphrase":
            return WrongPassphrase(UNUSABLE, "the passphrase is wrong", "Compare it with your own copy.")
        if kind == "program":
            cure = run_hint(f"Proxmox VE 9 has it as a package. Run on {self.host}:", "apt install restic")
            return Failed(f"{UNUSABLE} on {self.host}", why, cure)
        if kind == "damaged":
            return DamagedCopy(UNUSABLE, why)
        return Failed(UNUSABLE, why, f"Check the address and the login, and that {self.host} can reach that server.")


def format_download(settings: OffsiteConfig, name: str) -> list[str]:
    """Return the command that prints this file on any host, after `Repository.provide`."""
    return [*_format_call(settings, "dump"), name]


def format_removal(settings: OffsiteConfig) -> list[str]:
    """Return the command that deletes the secrets from all hosts, and the cache from this one."""
    name = _name_repository(settings)
    return ["rm", "-rf", f"/etc/pve/priv/{name}", f"/var/lib/{name}"]


def _format_call(settings: OffsiteConfig, verb: str) -> list[str]:
    name = _name_repository(settings)
    return ["python3", "-I", f"/etc/pve/priv/{name}/program.py", verb, name]


def _name_repository(settings: OffsiteConfig) -> str:
    """Return the name of its unit and its folders. Several k3s clusters may share one Proxmox."""
    return f"homelab-offsite-{hashlib.sha256(str(settings.address).encode()).hexdigest()[:8]}"


def _read_program() -> str:
    return join_modules("offsite_main")


def _parse_last_line(text: str) -> dict[str, Any]:
    """Root's login shell may print a greeting first. Raises ValueError."""
    return dict(json.loads(text.strip().rpartition("\n")[2]))


def _parse_contents(fields: Mapping[str, Any]) -> Contents:
    copies = [
        Copy(
            copy["id"],
            copy["name"],
            copy["writer"],
            copy["saved_at"],
            copy["size_bytes"],
            copy["label"],
            is_damaged=copy["id"] in fields.get("damaged", ()),
        )
        for copy in fields.get("copies", ())
    ]
    return Contents(fields.get("installation", ""), copies)

"""Runs restic, and installs it. The secrets reach it only through its environment."""

import hashlib
import json
import os
import re
import shutil
import subprocess
import tempfile
import time
from collections.abc import Sequence
from datetime import datetime
from pathlib import Path
from typing import IO, Any

MIN_RELEASE = (0, 17)
"""Earlier ones lack --stdin-from-command, and save a cut stream as a good snapshot."""
OPEN_TIMEOUT_S = 15
"""restic repeats a request for 15 minutes, even one whose key was rejected."""
LIST_TIMEOUT_S = 300
TAG = "homelab"
LABEL_PREFIX = "homelab:"
CLAIM = "homelab-claim"
PROXMOX_CA = Path("/etc/pve/pve-root-ca.pem")
"""All hosts of a Proxmox installation have the same one, and a new installation makes another."""
KINDS = {10: "missing", 12: "passphrase"}
"""By restic's exit code."""
CAUSES = (
    re.compile(r"^subprocess \S+: (.+)", re.MULTILINE),  # subprocess python3: a part of a disk is missing
    re.compile(r"retrying after \S+: (.+)"),  # Stat(<config/>) returned error, retrying after 1.4s: Access Denied.
    re.compile(r"^Fatal: (.+)", re.MULTILINE),  # Fatal: wrong password or no key found
    re.compile(r"(.+)\s*\Z"),
)
"""Where restic's messages have the cause of a failure, the most telling first."""
MAX_CAUSE_LENGTH = 300
DAMAGE = re.compile(
    r"ciphertext verification failed|not found in repository|invalid data returned|unexpected file size|too.short"
    r"|<data/\w+> does not exist|specified key does not exist|\(416\)|range is not satisfiable"
)
"""Matches `cannot dump file: id 5764… not found in repository`, but no refusal and no failure of the connection."""
DAMAGED = "the copy is damaged"
"""Begins the message of such a failure, by which homelab knows it in the log of a pipe."""
SKIPPED_SNAPSHOT = re.compile(r"^(?:Ignoring|could not load snapshots).*", re.MULTILINE)
"""Matches `Ignoring "5764…": failed to load snapshot …`, after which restic still exits with 0."""

Fields = dict[str, Any]


class ResticFailed(Exception):
    """`kind` is a stored name for a cause that has its own cure, and `messages` has all that restic has said."""

    def __init__(self, why: str, kind: str = "", messages: str = "") -> None:
        super().__init__(why)
        self.kind = kind
        self.messages = messages


class Restic:
    """One repository. Each of homelab's snapshots has one file, and its host name tells who has written it."""

    def __init__(self, settings: Fields, work_dir: Path) -> None:
        """A host has a cache only if `work_dir` exists, so reading the repository leaves nothing behind."""
        user, _, secret = settings["login"].partition(":")
        if settings["address"].startswith("s3:") and not secret:  # restic would ask a cloud's metadata service
            raise ResticFailed("an s3: address needs a login")

        self.work_dir = work_dir
        self._upload_options = ["--limit-upload", str(settings["mbit"] * 1_000_000 // 8 // 1024)]  # 0 is no limit
        self._environment = {
            "PATH": os.environ["PATH"],
            "TZ": "UTC",
            "RESTIC_REPOSITORY": settings["address"],
            "RESTIC_PASSWORD": settings["passphrase"],
            "AWS_ACCESS_KEY_ID": user,
            "AWS_SECRET_ACCESS_KEY": secret,
        }
        if user:
            self._environment |= {"RESTIC_REST_USERNAME": user, "RESTIC_REST_PASSWORD": secret}

    def run(
        self, *words: str, stdin: IO[bytes] | None = None, timeout_s: float | None = None, is_passed_on: bool = False
    ) -> bytes:
        """Return restic's output, unless it `is_passed_on` to this program's. Raises ResticFailed."""
        cache = ["--cache-dir", str(self.work_dir / "cache")] if self.work_dir.exists() else ["--no-cache"]
        with tempfile.TemporaryDirectory() as scratch_dir:  # `repair packs` leaves copies in its directory
            try:
                ended = subprocess.run(
                    ["restic", "--quiet", *cache, *self._upload_options, *words],
                    env=self._environment | {"TMPDIR": scratch_dir},
                    cwd=scratch_dir,
                    stdin=stdin or subprocess.DEVNULL,
                    stdout=None if is_passed_on else subprocess.PIPE,
                    stderr=subprocess.PIPE,
                    timeout=timeout_s,
                    check=False,
                )
            except subprocess.TimeoutExpired as late:
                messages = (late.stderr or b"").decode(errors="replace")
                raise ResticFailed(_find_cause(messages) or "the server does not answer") from None

        messages = ended.stderr.decode(errors="replace")
        if ended.returncode:
            raise ResticFailed(_find_cause(messages) or "restic was stopped", KINDS.get(ended.returncode, ""), messages)
        for line in SKIPPED_SNAPSHOT.findall(messages):
            if not DAMAGE.search(line):  # a damaged snapshot is gone for good, but any other may be the newest
                raise ResticFailed(f"a snapshot cannot be read: {line.rpartition(': ')[2]}")
        return ended.stdout or b""

    def list_copies(self) -> list[Fields]:
        """Return homelab's snapshots, oldest first."""
        self.run("--no-lock", "cat", "config", timeout_s=OPEN_TIMEOUT_S)
        printed = self.run("--no-lock", "snapshots", "--json", "--tag", TAG, timeout_s=LIST_TIMEOUT_S)
        copies = [
            {
                "id": snapshot["id"],
                "tree": snapshot["tree"],
                "name": snapshot["paths"][0].lstrip("/"),
                "writer": snapshot["hostname"],
                "saved_at": int(datetime.fromisoformat(snapshot["time"]).timestamp()),
                "size_bytes": snapshot.get("summary", {}).get("total_bytes_processed", 0),
                "label": tag.removeprefix(LABEL_PREFIX),
            }
            for snapshot in json.loads(printed)
            for tag in snapshot["tags"]
            if tag.startswith(LABEL_PREFIX)  # the owner may have used the plain tag too
        ]
        return sorted(copies, key=lambda copy: copy["saved_at"])

    def upload(self, writer: str, file: Fields, command: Sequence[str]) -> None:
        """Save the output of the command, unless it fails. Without a command, save the file's `content`."""
        moment = time.strftime("%Y-%m-%d %H:%M:%S", time.gmtime(file["saved_at"]))
        options = ["--force", "--host", writer, "--time", moment, "--stdin-filename", file["name"]]
        options += ["--tag", TAG, "--tag", LABEL_PREFIX + file["label"]]
        if command:
            self.run("backup", *options, "--stdin-from-command", "--", *command)
            return

        with tempfile.TemporaryFile() as content:  # restic would take a cut pipe for a whole file
            content.write(file["content"].encode())
            content.seek(0)
            self.run("backup", *options, "--stdin", stdin=content)

    def dump(self, copy_id: str, name: str, *, is_passed_on: bool = False) -> bytes:
        """Return the file of a snapshot."""
        try:
            return self.run("--no-lock", "dump", copy_id, f"/{name}", is_passed_on=is_passed_on)
        except ResticFailed as failure:
            if not failure.kind and DAMAGE.search(failure.messages):
                raise ResticFailed(f"{DAMAGED}: {failure}", "damaged") from None
            raise


def identify_installation() -> str:
    return hashlib.sha256(PROXMOX_CA.read_bytes()).hexdigest()[:8]


def name_writer(cluster_id: str) -> str:
    return f"homelab-{cluster_id}-{identify_installation()}"


def require_restic(*, may_install: bool) -> None:
    """Raise ResticFailed unless this host has a usable restic. apt installs no release that is too old."""
    wanted = ".".join(map(str, MIN_RELEASE))
    if _read_release() >= MIN_RELEASE:
        return
    if not may_install:
        raise ResticFailed(f"this host lacks restic {wanted} or later", "program")

    subprocess.run(["apt-get", "-qq", "update"], capture_output=True, check=False)  # it fails without a subscription
    satisfy = ["apt-get", "-qq", "--no-remove", "--no-install-recommends", "satisfy", f"restic (>= {wanted})"]
    ended = subprocess.run(satisfy, stdin=subprocess.DEVNULL, capture_output=True, text=True, check=False)
    if _read_release() < MIN_RELEASE:
        why = _find_cause(ended.stderr) or "an older one comes first in PATH"
        raise ResticFailed(f"restic {wanted} or later cannot be installed: {why}", "program")


def _read_release() -> tuple[int, ...]:
    if not shutil.which("restic"):
        return ()
    printed = subprocess.run(["restic", "version"], capture_output=True, text=True, check=False).stdout
    return tuple(map(int, re.findall(r"\d+", printed)[:2]))  # restic 0.18.0 compiled with go1.24.4 on linux/amd64


def _find_cause(messages: str) -> str:
    causes = (cause for pattern in CAUSES for cause in pattern.findall(messages))
    return next(causes, "").strip()[:MAX_CAUSE_LENGTH]

"""Decrypts backups with the private keys that --identity names."""

import shlex
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from functools import cached_property, partial
from pathlib import Path

from homelab.context.prompts import Prompter
from homelab.errors import CannotBegin
from homelab.k3s_manager.backup import encryption, identities
from homelab.k3s_manager.backup.archive import BadBackup
from homelab.report import Report


class Keyring:
    """Loads the keys when a backup first needs them, so that each passphrase is typed at most once."""

    def __init__(self, identity_files: Sequence[Path], report: Report) -> None:
        self._files = identity_files
        self._prompter = Prompter(report)

    @property
    def options(self) -> list[str]:
        """The --identity options for a command that resumes this one."""
        return [f"--identity {shlex.quote(str(path.absolute()))}" for path in self._files]

    @contextmanager
    def decrypted(self, path: Path) -> Iterator[Path]:
        """Yield a path that opens as the plain backup, whether or not the file is encrypted. Raises CannotBegin."""
        if not encryption.is_encrypted(path):
            yield path
            return
        if not self._files:
            raise BadBackup(
                f"cannot decrypt {path}",
                "the backup is encrypted, and no private key was given",
                "Add --identity FILE with the private key for one of the BACKUP_RECIPIENTS, such as ~/.ssh/id_ed25519.",
            )
        with encryption.decrypted(path, self._keys) as readable:
            yield readable

    @cached_property
    def _keys(self) -> list[object]:
        return [key for file in self._files for key in identities.load(file, partial(self._ask_passphrase, file))]

    def _ask_passphrase(self, file: Path) -> str:
        if not self._prompter.can_confirm:
            why = "it is protected by a passphrase, and there is no terminal to ask for it"
            raise CannotBegin(f"cannot use the private key {file}", why, "Run the command in a terminal.")
        return self._prompter.passphrase(f"Passphrase for {file}")

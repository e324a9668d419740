"""Makes the SSH key that has just logged in to Proxmox the key for the VMs too."""

import hashlib
from pathlib import Path
from typing import NamedTuple

from homelab.cli.commands.init.connection import FirstNode
from homelab.cli.commands.init.env_text import EnvBlock, EnvSetting
from homelab.clients.ssh.key_files import PUBLIC_SUFFIX, opens_without_passphrase
from homelab.clients.ssh.private_keys import UsedKey, find_login_keys
from homelab.config.files import is_file
from homelab.errors import or_none
from homelab.model.settings import Config
from homelab.runtime import private_files
from homelab.runtime.home_dir import home

NEEDS_KEY_FILE = (
    "Your SSH key works only through an agent, which scheduled runs cannot use. For them, set SSH_KEY_PATH to a key "
    "file without a passphrase before you create the VMs."
)


class KeyChoice(NamedTuple):
    """What a new `.env` needs so that this machine can log in to the VMs."""

    block: EnvBlock = ()
    notes: tuple[str, ...] = ()
    public_file: tuple[Path, str] | None = None
    """A file that must be written for `block`, and its text."""

    def write_public_file(self) -> None:
        """Raises OSError. A file of that name is from an earlier `init`, and has the same key."""
        if self.public_file and not is_file(self.public_file[0]):
            private_files.write_new(*self.public_file)


def choose_key(first: FirstNode, settings: Config, directory: Path, *, has_vms: bool) -> KeyChoice:
    """Return the settings for the key with which `first` was reached, unless the VMs get that key by default.

    With `has_vms`, any default key that works is kept, because SSH_KEY_PATH would hide it from the existing VMs.
    A public key that has no file gets one in `directory`.
    """
    used = first.root.find_used_key() if first.root else None
    offered = or_none(lambda: find_login_keys(settings.guest.user, None, settings.ssh.key_path))
    if used is None or offered is None:
        return KeyChoice()

    # These are the keys that this machine offers, and that the VMs get without further settings.
    default_keys = offered.public & set(settings.guest.public_keys.split())
    notes = () if used.file and opens_without_passphrase(used.file) else (NEEDS_KEY_FILE,)
    if has_vms and default_keys:
        return KeyChoice()
    if used.base64 in default_keys:
        return KeyChoice(notes=notes)

    choice = describe_key(used, directory)
    block = [setting for setting in choice.block if setting.key != "SSH_KEY_PATH" or not settings.ssh.key_path]
    shown = f"homelab will use the SSH key that has just logged in, {choice.block[0].value}."
    return choice._replace(block=block, notes=(shown, *notes))


def describe_key(used: UsedKey, directory: Path) -> KeyChoice:
    """Return the settings that select this key. SSH_KEY_PATH may name a public key whose private half an agent has."""
    reason = "The SSH key that logged in to Proxmox"
    if used.file and (used.file.suffix == PUBLIC_SUFFIX or is_file(Path(f"{used.file}{PUBLIC_SUFFIX}"))):
        return KeyChoice([EnvSetting("SSH_KEY_PATH", _format_path(used.file), reason)])

    # The public key has no file yet.
    public_file = directory / f"ssh-key-{hashlib.sha256(used.base64.encode()).hexdigest()[:8]}{PUBLIC_SUFFIX}"
    block = [EnvSetting("SSH_KEY_PATH", _format_path(used.file or public_file), reason)]
    if used.file:
        block.append(EnvSetting("SSH_PUBKEY_PATH", _format_path(public_file)))
    return KeyChoice(block, public_file=(public_file, f"{used.kind} {used.base64}\n"))


def _format_path(path: Path) -> str:
    return f"~/{path.relative_to(home())}" if path.is_relative_to(home()) else str(path.absolute())

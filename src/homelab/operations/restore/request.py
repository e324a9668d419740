"""What the user has asked `restore` to do."""

from typing import NamedTuple

from homelab.operations.restore.keyring import Keyring
from homelab.operations.restore.relocation import Relocation


class RestoreRequest(NamedTuple):
    """The options of a restore or a rollback."""

    keyring: Keyring
    assume_yes: bool = False
    off: tuple[str, ...] = ()
    """The k3s nodes that are off and will stay off, according to the user."""
    allows_new_address: bool = False
    relocation: Relocation = Relocation()

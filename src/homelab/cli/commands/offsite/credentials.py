"""Gets the address, the login and the passphrase of a repository from the owner."""

import secrets
from collections.abc import Callable
from typing import TypeVar

from homelab.config import offsite, writer
from homelab.config.parsers import BadValue
from homelab.context.prompts import Prompter
from homelab.errors import CannotBegin
from homelab.model.settings import OffsiteConfig, Secret

Value = TypeVar("Value")
NOT_BEGUN = "nothing was changed"
LETTERS = "abcdefghjkmnpqrstuvwxyz23456789"
"""None of them looks like another on paper. Five groups of four have 99 bits."""
ATTEMPTS = 3


def read_address(text: str) -> str:
    """Raises CannotBegin, without the text, which may have a login in it."""
    return _parse("address", offsite.parse_address, text.strip())


def read_login(address: str, known: OffsiteConfig, prompter: Prompter) -> Secret | None:
    """Return the login for this address. That of another address is never sent to it. Raises CannotBegin."""
    is_for_address = writer.is_in_environment("OFFSITE_LOGIN") or known.address in (None, address)
    login = known.login if is_for_address else None
    if login is None and known.address != address and prompter.can_confirm:
        text = prompter.passphrase("Login as ID:SECRET, if the server needs one (input is hidden)").strip()
        login = _parse("login", offsite.parse_login, text) if text else None

    if address.startswith("s3:") and login is None:
        cure = "Type the key's ID and its secret as ID:SECRET, or set OFFSITE_LOGIN to that."
        raise CannotBegin(NOT_BEGUN, "an s3: address needs a login", cure)
    prompter.report.hide(*OffsiteConfig(login=login).secrets)
    return login


def ask_passphrase(prompter: Prompter) -> Secret:
    """Ask for the passphrase of a repository that exists. Raises CannotBegin."""
    _require_terminal(prompter)
    text = prompter.passphrase("Passphrase of the repository (input is hidden)").strip()
    if not text:
        raise CannotBegin(NOT_BEGUN, "no passphrase was typed")
    passphrase = _parse("passphrase", offsite.parse_passphrase, text)
    prompter.report.hide(passphrase)
    return passphrase


def make_passphrase() -> Secret:
    return Secret("-".join("".join(secrets.choice(LETTERS) for _ in range(4)) for _ in range(5)))


def hand_over_passphrase(prompter: Prompter) -> Secret:
    """Show a new passphrase once, and return it. Raises CannotBegin unless the owner types it back."""
    _require_terminal(prompter)
    passphrase = make_passphrase()
    prompter.report.hide(passphrase)
    prompter.show_once(
        "Nobody can read the off-site copy without this passphrase, not even you.\n"
        f"Keep it outside your home, such as in a password manager:\n\n    {passphrase.reveal()}\n"
    )
    for _ in range(ATTEMPTS):
        if prompter.passphrase("Type the passphrase from your copy (input is hidden)").strip() == passphrase.reveal():
            return passphrase
        prompter.report.note("That is not the passphrase.")
    raise CannotBegin(NOT_BEGUN, "your copy of the passphrase is wrong", "To get a new one, run the command again.")


def _require_terminal(prompter: Prompter) -> None:
    if not prompter.can_confirm:
        cure = "Run the command in a terminal, or set OFFSITE_PASSPHRASE."
        raise CannotBegin(NOT_BEGUN, "there is no terminal to ask for the passphrase", cure)


def _parse(name: str, parse: Callable[[str], Value], text: str) -> Value:
    try:
        return parse(text)
    except BadValue as bad:
        raise CannotBegin(f"cannot use that {name}", bad.why, f"Use {bad.wanted}.") from None

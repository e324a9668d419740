"""Asks several sources for the address of a VM that uses DHCP, and remembers how they failed."""

from collections.abc import Callable
from dataclasses import dataclass, field

from homelab.clients.ssh.host_keys import LoginRefused
from homelab.errors import ChangedIdentity, Failed
from homelab.runtime.clock import Clock

AddressSource = Callable[[], str]
"""Returns the VM's address, or "" if it has none yet. Raises Failed."""


@dataclass
class AddressSearch:
    """The search for one VM's address. The guest agent is asked first, and then the other sources in order."""

    clock: Clock
    ask_agent: AddressSource
    other_sources: list[AddressSource] = field(default_factory=list)
    ask_agent_at: float = 0.0
    """The guest agent is skipped until this time."""
    refused: LoginRefused | None = None
    """The most recent rejected login. It is forgotten once the final source in the list answers."""
    has_answered: bool = False
    """Whether a source answered in the last poll, though without an address."""

    def poll(self) -> tuple[str, str]:
        """Return the address, or "" and the reasons why it is not known yet. Raises ChangedIdentity."""
        sources = [self.ask_agent, *self.other_sources]
        reasons: list[str] = []
        self.has_answered = False

        for source in sources:
            if source is self.ask_agent and self.clock.now() < self.ask_agent_at:
                continue
            try:
                if address := source():
                    return address, ""
            except ChangedIdentity:
                raise
            except Failed as error:
                if isinstance(error, LoginRefused):
                    self.refused = error
                reasons.append(str(error))
            else:
                if source is sources[-1]:
                    self.refused = None
                self.has_answered = True
                reasons.append("it has no address")

        return "", "; ".join(reasons)

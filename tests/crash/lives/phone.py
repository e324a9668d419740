"""The owner's phone, and the two rules that keep its newest message true and its alerts few."""

from __future__ import annotations

import re
from collections.abc import Collection
from dataclasses import dataclass, field

from crash.lives.steps import INTERVAL_S
from support.scenarios.messages import Message

SILENCE_S = 20 * 60
MOST_URGENT_PER_HOUR = 2
MOST_URGENT_PER_DAY = 6


@dataclass
class Phone:
    newest_title: str = ""
    _urgent_at: dict[str, list[float]] = field(default_factory=dict)
    """When each cause has sent an urgent message within the last day."""
    _untold_at: dict[str, list[float]] = field(default_factory=dict)
    """When each present error has outlived a scheduled run, while the newest message was an all-clear."""

    def receive(self, message: Message, now: float) -> str:
        """Return the message's cause if that has sent too many urgent ones, or else an empty string."""
        self.newest_title = message.title
        if message.priority != "high":
            return ""

        first_line = re.sub(r"\b\d+[dhms]\b", "#", message.text.partition("\n")[0])
        cause = f"{message.title}: {first_line}"
        self._urgent_at[cause] = [*(at for at in self._urgent_at.get(cause, ()) if now - at < 86_400), now]
        if len(self._urgent_at[cause]) > MOST_URGENT_PER_DAY:
            return f"{cause} (or more than {MOST_URGENT_PER_DAY} within a day)"
        return cause if sum(now - at < 3600 for at in self._urgent_at[cause]) > MOST_URGENT_PER_HOUR else ""

    def list_untold(self, errors: Collection[str], now: float) -> list[str]:
        """Take the errors after a scheduled run, and return those that an all-clear has covered for too long.

        A life lets time pass without runs, so an error must also have outlived all the runs that fit into that time.
        """
        covered = errors if self.newest_title.endswith("healthy again") else ()
        self._untold_at = {error: [*self._untold_at.get(error, ()), now] for error in covered}
        runs = SILENCE_S // INTERVAL_S
        return [error for error, at in self._untold_at.items() if len(at) > runs and now - at[0] >= SILENCE_S]

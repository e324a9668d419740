"""The owner's phone, and the rules that keep its newest message true and its alerts few."""

from __future__ import annotations

import re
from collections.abc import Collection
from dataclasses import dataclass, field

from crash.lives.steps import INTERVAL_S
from support.scenarios.messages import Message

SILENCE_S = 20 * 60
OUTAGE_S = 15 * 60
RECOVERY_S = 75 * 60
"""After a problem has returned, its all-clear waits for a quiet hour."""
OUTAGE_TITLES = ("The cluster is down", "The cluster does not respond")
MOST_URGENT_PER_HOUR = 2
MOST_URGENT_PER_DAY = 6


@dataclass
class Phone:
    newest_title: str = ""
    judged: list[bool] = field(default_factory=list)
    """Whether the cluster was down, for each scheduled run after which a message had to have told that state."""
    _urgent_at: dict[str, list[float]] = field(default_factory=dict)
    """When each cause has sent an urgent message within the last day."""
    _untold_at: dict[str, list[float]] = field(default_factory=dict)
    """When each present error has outlived a scheduled run, while the newest message was an all-clear."""
    _is_outage_last_word: bool = False
    """An alert has said that the cluster is down, and no message since has said that it is back."""
    _has_alert: bool = False
    """An alert about more than a VM that keeps hanging is open."""
    _is_down: bool = False
    _same_at: list[float] = field(default_factory=list)
    """The times of the scheduled runs since the cluster last went down or came back."""

    def receive(self, message: Message, now: float) -> str:
        """Return the message's cause if that has sent too many urgent ones, or else an empty string."""
        self.newest_title = message.title
        if 'Resolved "' in message.title or "alert is resolved" in message.title:
            self._has_alert = self._is_outage_last_word = False
        elif message.title.endswith("needs attention") and "keeps hanging" not in message.title:
            self._has_alert = True
            self._is_outage_last_word = any(words in message.title for words in OUTAGE_TITLES)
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

    def judge_outage(self, *, is_down: bool, is_whole: bool, now: float) -> str:
        """Take the cluster's state after a scheduled run. Return what the owner should have heard by now, or ""."""
        if is_down != self._is_down or not (is_down or is_whole):
            self._same_at.clear()
        self._is_down = is_down
        self._same_at.append(now)

        limit_s = OUTAGE_S if is_down else RECOVERY_S
        if len(self._same_at) <= limit_s // INTERVAL_S or now - self._same_at[0] < limit_s:
            return ""
        self.judged.append(is_down)
        if is_down:
            return "" if self._has_alert else "the cluster has been down for 15 minutes, and no alert is open"
        return "the cluster is back, but the last alert says that it is down" if self._is_outage_last_word else ""

"""Reports how an unattended run ended: to a service that raises the alarm when runs stop, and to the owner."""

from __future__ import annotations

import platform
from contextlib import suppress
from html import escape
from pathlib import Path
from typing import Any, NamedTuple
from urllib.parse import parse_qsl, urlencode, urlsplit

from homelab.clients import http
from homelab.errors import ExitCode, HomelabError, Problem
from homelab.model import DAILY_S
from homelab.model.settings import MessageConfig, Secret
from homelab.runtime.invocation import command
from homelab.state import notified
from homelab.state.notified import ReceiverState

MAX_REPORT = 50_000
"""In characters; healthchecks.io keeps 100 kB."""
MAX_MESSAGE = 1500
"""Discord refuses more than 2000 characters."""
KUMA_SETTING = "Heartbeat Interval 3600 seconds"
HEALTHCHECKS_SETTING = "Period 30 minutes, Grace Time 30 minutes"
"""Both leave time for a long run. By default Uptime Kuma expects a call each minute, healthchecks.io one a day."""


class End(NamedTuple):
    """How a run ended: its exit code, what it printed, and its whole result, also what was not new."""

    code: int
    printed: str
    in_full: str


def send(messages: MessageConfig, end: End, folder: Path, env_id: str, now: float) -> list[Problem]:
    """Notify the receivers; `folder` holds what they know of each `.env`, and `env_id` is the identity of this one.

    Returns, once a day, why a message did not arrive; it is sent again with that of a later run. A run that was
    interrupted is not reported.
    """
    problems = []
    receivers = (("PING_URL", messages.ping_url, _ping_end), ("NOTIFY_URL", messages.notify_url, _notify_of_end))
    for key, url, deliver in receivers:
        if url is None or end.code == ExitCode.INTERRUPTED:
            continue
        before = notified.read(folder, url, env_id)
        after, why = deliver(url, end, before, now)
        is_due = why != "" and now - before.warned_at >= DAILY_S
        after = after._replace(warned_at=now if is_due else before.warned_at if why else 0.0)
        if after != before:
            with suppress(HomelabError):  # the run itself has said that nothing can be stored
                notified.write(folder, url, after, env_id)
        if is_due:
            problems.append(not_delivered(key, url, why))
    return problems


def described(messages: MessageConfig) -> list[str]:
    """What each receiver gets. Of its URL only the host is shown."""
    lines = []
    if url := messages.ping_url:
        setting = KUMA_SETTING if _is_kuma(url) else HEALTHCHECKS_SETTING
        lines.append(f"{host_of(url)} gets the result of each unattended run (PING_URL)")
        lines.append(f"  For a run every 30 minutes, set there: {setting}")
    if url := messages.notify_url:
        lines.append(f"{host_of(url)} gets a message when something is new, and when all is well again (NOTIFY_URL)")
    return lines


def not_delivered(key: str, url: Secret, why: str) -> Problem:
    """The problem that a receiver did not get a message."""
    cure = f"try it, and correct {key} if it is wrong: {command('notify --test')}"
    return Problem(f"{key}: {host_of(url)} did not get the message", why, cure)


def host_of(url: Secret) -> str:
    return urlsplit(url.reveal()).hostname or ""


# --- a service that expects each run ----------------------------------------------------------------------------------


def _ping_end(url: Secret, end: End, before: ReceiverState, _now: float) -> tuple[ReceiverState, str]:
    """A run that found another one at work says nothing: that one will."""
    return before, "" if end.code == ExitCode.LOCKED else ping(url, end.code, end.in_full)


def ping(url: Secret, code: int, text: str) -> str:
    """Report an exit code as healthchecks.io wants it, or Uptime Kuma. Returns why it did not arrive."""
    parts = urlsplit(url.reveal())
    if not _is_kuma(url):
        with_code = parts._replace(path=f"{parts.path.rstrip('/')}/{code}")
        return http.send("POST", with_code.geturl(), data=text[:MAX_REPORT].encode())
    last = text.rpartition("\n")[2][:200]
    query = {**dict(parse_qsl(parts.query)), "status": "down" if code else "up", "msg": last or "OK"}
    return http.send("GET", parts._replace(query=urlencode(query)).geturl())  # Uptime Kuma 1.x takes no POST


def _is_kuma(url: Secret) -> bool:
    return "/api/push/" in urlsplit(url.reveal()).path


# --- the owner --------------------------------------------------------------------------------------------------------


def _notify_of_end(url: Secret, end: End, before: ReceiverState, now: float) -> tuple[ReceiverState, str]:
    new = due(end, before, now)
    is_known = end.code == ExitCode.LOCKED or (end.code and not new)
    after = before._replace(is_in_trouble=before.is_in_trouble if is_known else bool(end.code))
    if not new and not before.unsent:
        return after, ""
    text = before.unsent if new in before.unsent else "\n".join(filter(None, (before.unsent, new)))
    state = "trouble" if end.code else "all is well again" if before.is_in_trouble else "news"
    why = notify(url, state, text, is_urgent=bool(end.code))
    return after._replace(last=end.printed, told_at=now, unsent=text[-MAX_MESSAGE:] if why else ""), why


def due(end: End, before: ReceiverState, now: float) -> str:
    """What the run printed, else the whole result if all is well again. Pure.

    A run with a wrong `.env` remembers nothing, so that it would say the same each time.
    """
    is_repeated = end.code == ExitCode.CONFIGURATION and end.printed == before.last and now - before.told_at < DAILY_S
    if end.printed and not is_repeated:
        return end.printed
    return end.in_full if end.code == ExitCode.OK and before.is_in_trouble else ""


def notify(url: Secret, state: str, text: str, *, is_urgent: bool = False) -> str:
    """Send a message to ntfy or to a webhook. Returns why it did not arrive."""
    title = f"homelab on {platform.node() or 'a machine without a name'}: {state}"
    if len(text) > MAX_MESSAGE:
        text = f"{text[:MAX_MESSAGE].rpartition(chr(10))[0] or text[:MAX_MESSAGE]}\n..."
    return http.send(
        "POST", url.reveal(), **_as_wanted_by(host_of(url), url.reveal(), title, text, is_urgent=is_urgent)
    )


def _as_wanted_by(host: str, url: str, title: str, text: str, *, is_urgent: bool) -> dict[str, Any]:
    """ntfy takes the text as it is; webhooks want JSON, Discord's with a field of another name."""
    if "hook" not in url:
        headers = {"Title": title.encode("ascii", "replace").decode(), "Priority": "high" if is_urgent else "default"}
        return {"data": text.encode(), "headers": headers}
    if host.endswith(("discord.com", "discordapp.com")):
        return {"json": {"content": f"{title}\n{text}", "allowed_mentions": {"parse": []}}}
    text = escape(text, quote=False) if host == "hooks.slack.com" else text
    return {"json": {"text": f"{title}\n{text}"}}

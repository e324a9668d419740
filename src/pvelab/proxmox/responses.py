"""The types for API callers, responses and errors."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any


@dataclass(frozen=True, slots=True)
class Caller:
    """The caller: a user, or one of their tokens."""

    user: str
    token: str = ""

    @property
    def is_root(self) -> bool:
        """Whether the caller is root@pam itself, and not one of its tokens."""
        return self.user == "root@pam" and not self.token

    @property
    def authid(self) -> str:
        """The caller's ID as it appears in a UPID."""
        return f"{self.user}!{self.token}" if self.token else self.user


FAILURE = 500
ROOT_SSH = Caller("root@pam")


class WarningLine(str):
    """A line of output that a command line writes to standard error."""


@dataclass(frozen=True, slots=True)
class Answer:
    """The result of a call: its data, other fields of the envelope, and its printed output.

    `log` is shown on the command line, but not over HTTP.
    """

    data: Any = None
    log: Sequence[str] = ()
    beside: Mapping[str, Any] = field(default_factory=dict)


class ApiError(Exception):
    """A refusal: HTTP status, the reason without a newline at the end, and errors by parameter for 400.

    `log` is what was printed before it. `has_body` is False where Proxmox answers with a status line only.
    """

    def __init__(
        self, status: int, reason: str, errors: Mapping[str, str] | None = None, has_body: bool = True
    ) -> None:
        super().__init__(reason)
        self.status = status
        self.reason = reason
        self.errors = dict(errors or {})
        self.has_body = has_body
        self.log: Sequence[str] = ()

    @property
    def as_text(self) -> str:
        """Format the error on one line, as a task does. An unusual status is put first."""
        if self.status == FAILURE:
            return self.reason
        lines = [f"{self.status} {self.reason}", *(f"{name}: {text}" for name, text in self.errors.items())]
        return "\n".join(lines).replace("\n", " ")


def refused(text: str) -> ApiError:
    """The usual failure: 500 with its text."""
    return ApiError(FAILURE, text)


def bad_parameter(name: str, text: str) -> ApiError:
    """400 with the text under the parameter's name."""
    return ApiError(400, "Parameter verification failed.", {name: text})


def without_config() -> ApiError:
    """What a node answers whose cluster file system is not mounted."""
    text = "RPCEnvironment init request failed: Unable to load access control list: Connection refused"
    return ApiError(500, text, has_body=False)


def forbidden(detail: str = "") -> ApiError:
    """403, with the path and privilege that were missing."""
    return ApiError(403, f"Permission check failed ({detail})" if detail else "Permission check failed")


@dataclass(frozen=True, slots=True)
class UploadedFile:
    """An uploaded file that has been spooled to disk, from where it is moved into place."""

    path: Path
    filename: str

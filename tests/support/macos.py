"""Makes this process behave as if it ran on macOS."""

import os

import pytest


def be_a_mac(patch: pytest.MonkeyPatch) -> None:
    patch.setattr("os.uname", lambda: os.uname_result(("Darwin", "mac", "24.0.0", "", "arm64")))

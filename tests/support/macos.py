"""Has this process take its machine for a Mac."""

import os

import pytest


def be_a_mac(patch: pytest.MonkeyPatch) -> None:
    patch.setattr("os.uname", lambda: os.uname_result(("Darwin", "mac", "24.0.0", "", "arm64")))

"""Helpers that test_os_changes.py shares with other tests."""

from __future__ import annotations

import re


def not_kept(output: str) -> str:
    found = re.search(r"did not keep what is only on its old OS disk \S+ (.*?)(?: try:| pve3 |$)", output)
    return found[1] if found else ""

"""Puts host and port together, as they stand in URLs. Pure."""

from __future__ import annotations


def with_port(host: str, port: int | None) -> str:
    """Such as 192.168.4.11:8006, or [fd00::11]:8006 for an IPv6 address; without a port, the host as it is."""
    return host if port is None else f"[{host}]:{port}" if ":" in host else f"{host}:{port}"

"""Formats a host and port for use in a URL. Pure."""


def join_host_port(host: str, port: int | None) -> str:
    """Return 192.168.4.11:8006, or [fd00::11]:8006 for an IPv6 address. Without a port, return the host unchanged."""
    if port is None:
        return host
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"

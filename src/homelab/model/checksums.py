"""The kinds of checksum that publishers list: SHA-256, or SHA-512 as Debian does."""

ALGORITHMS = ("sha256", "sha512")
SHA512_DIGITS = 128


def get_algorithm(checksum: str | None) -> str:
    """Return the name under which hashlib and Proxmox know the algorithm of a complete checksum."""
    return "sha512" if len(checksum or "") == SHA512_DIGITS else "sha256"

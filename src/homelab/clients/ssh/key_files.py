"""Reads private keys, public keys and certificates. A public key is in SSH's binary format."""

from base64 import b64decode
from contextlib import suppress
from pathlib import Path

import paramiko
from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives.asymmetric import ec, rsa
from cryptography.hazmat.primitives.serialization import load_ssh_private_key

PUBLIC_SUFFIX = ".pub"
CERTIFICATE_SUFFIX = "-cert-v01@openssh.com"
_OPENSSH = "-----BEGIN OPENSSH PRIVATE KEY-----"
_MAGIC = b"openssh-key-v1\0"


def load_private_key(path: Path) -> paramiko.PKey:
    """Return the key in a file. Raises OSError, PasswordRequiredException, or SSHException for any other content.

    `PKey.from_path` is avoided, because a damaged certificate beside the key makes it fail.
    """
    # paramiko's own parser rejects some valid RSA and ECDSA keys that have no comment.
    with suppress(ValueError, TypeError, UnsupportedAlgorithm):
        key = load_ssh_private_key(path.read_bytes(), None)
        if isinstance(key, rsa.RSAPrivateKey):
            return paramiko.RSAKey(key=key)
        if isinstance(key, ec.EllipticCurvePrivateKey):
            return paramiko.ECDSAKey(vals=(key, key.public_key()))
    for key_class in (paramiko.Ed25519Key, paramiko.ECDSAKey, paramiko.RSAKey):
        try:
            return key_class.from_private_key_file(str(path))
        except (OSError, paramiko.PasswordRequiredException):
            raise
        except Exception:  # noqa: BLE001 # paramiko propagates any exception from cryptography
            continue
    raise paramiko.SSHException("unknown key format")


def opens_without_passphrase(path: Path) -> bool:
    """Return whether the file is a private key that can be used without an SSH agent."""
    try:
        load_private_key(path)
    except (OSError, paramiko.SSHException):
        return False
    return True


def read_public_key(path: Path) -> bytes | None:
    """Return the public key or the certificate in a file, or None if it cannot be read.

    The OpenSSH private key format contains the public key unencrypted, even if the key has a passphrase.
    """
    with suppress(OSError, ValueError, IndexError, paramiko.SSHException):
        text = path.read_text(encoding="utf-8").strip()
        if "PRIVATE KEY-----" not in text:  # TYPE BASE64 COMMENT
            return b64decode(text.split()[1], validate=True)
        if not text.startswith(_OPENSSH):  # a private key in the older PEM format
            return load_private_key(path).asbytes()

        # Decode what lies between the BEGIN and END lines, and skip the fields before the first public key.
        content = paramiko.Message(b64decode("".join(text.splitlines()[1:-1])).removeprefix(_MAGIC))
        for _ in ("cipher", "key derivation", "its options"):
            content.get_string()
        content.get_int()  # the number of keys
        return content.get_string() or None
    return None


def find_public_key(path: Path) -> bytes | None:
    """Return the public key of a key file. An old-format key with a passphrase reveals it only in its .pub file."""
    return read_public_key(path) or read_public_key(Path(f"{path}{PUBLIC_SUFFIX}"))


def belongs_to_key_pair(public_file: Path) -> bool:
    """Return whether the file is the public half of one key, and not a list of keys."""
    private_file = public_file.with_suffix("")
    return public_file.suffix == PUBLIC_SUFFIX and (private_file.name.startswith("id_") or private_file.exists())


def get_key_type(public: bytes) -> str:
    """Return a name such as `ssh-ed25519`."""
    return paramiko.Message(public).get_binary().decode(errors="replace")


def is_certificate_of(certificate: bytes, public: bytes) -> bool:
    """Return whether the certificate is for this key. Both have the key's numbers after a header."""
    certified = paramiko.Message(certificate)
    for _ in ("type", "nonce"):
        certified.get_binary()
    plain = paramiko.Message(public)
    plain.get_binary()  # the type

    certificate_type = get_key_type(public).removesuffix("@openssh.com") + CERTIFICATE_SUFFIX
    return get_key_type(certificate) == certificate_type and certified.get_remainder().startswith(plain.get_remainder())

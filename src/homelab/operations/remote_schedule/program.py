"""Packs the running homelab for another machine. The archive has nothing that depends on this platform."""

import io
import re
import tomllib
import zipfile
from collections.abc import Iterable
from importlib import metadata, util
from pathlib import Path

from homelab.errors import Failed
from homelab.runtime.invocation import IS_CHECKOUT, PACKAGE, PROJECT, version

NOT_INSTALLED = frozenset({"aiohttp", "asyncssh", "pip"})
"""Only the emulator needs the first two, and pip is in the archive."""
NOT_PACKED = re.compile(r"\..*|.*\.(pyc|exe|env|lock)")
"""A checkout may have its `.env`, and copies of that, inside the package."""


def pack() -> bytes:
    """Return a ZIP file with homelab, pip and the pinned dependencies. The same program gives the same bytes."""
    pip = util.find_spec("pip")
    if pip is None:
        raise Failed("cannot pack homelab", "its dependency pip is missing", "Install homelab again.")

    lock = (PROJECT if IS_CHECKOUT else PACKAGE) / "poetry.lock"
    files = {
        "requirements.txt": pin(metadata.requires("homelab") or (), lock.read_text(encoding="utf-8")).encode(),
        "homelab.dist-info/METADATA": f"Name: homelab\nVersion: {version()}\n".encode(),
    }
    for package in (PACKAGE, Path(str(pip.origin)).parent):
        for path in sorted(package.rglob("*")):
            if path.is_file() and not NOT_PACKED.fullmatch(path.name):
                files[str(path.relative_to(package.parent))] = path.read_bytes()

    buffer = io.BytesIO()
    with zipfile.ZipFile(buffer, "w") as archive:
        for name, content in files.items():
            archive.writestr(zipfile.ZipInfo(name), content, zipfile.ZIP_DEFLATED)
    return buffer.getvalue()


def pin(requirements: Iterable[str], lock: str) -> str:
    """Return a requirements.txt with these packages and all that they need, with the hashes in `poetry.lock`. Pure."""
    packages = [package for package in tomllib.loads(lock)["package"] if "main" in package["groups"]]

    # Follow the dependencies until no new package turns up.
    needed: set[str] = set()
    newly_needed = set(map(_parse_name, requirements)) - NOT_INSTALLED
    while newly_needed:
        needed |= newly_needed
        dependencies = (package.get("dependencies", ()) for package in packages if package["name"] in newly_needed)
        newly_needed = {_parse_name(name) for names in dependencies for name in names} - needed

    lines = []
    for package in (package for package in packages if package["name"] in needed):
        markers = package.get("markers")
        marker = markers.get("main") if isinstance(markers, dict) else markers
        words = [f"{package['name']}=={package['version']}"]
        if marker:
            words += [";", marker]
        words += [f"--hash={file['hash']}" for file in package["files"] if file["file"].endswith(".whl")]
        lines.append(" ".join(words))
    return "\n".join(lines)


def _parse_name(requirement: str) -> str:
    """Return the normalized package name of a requirement such as `Foo_Bar>=1`."""
    name = re.split(r"[^\w.-]", requirement)[0]
    return re.sub(r"[-_.]+", "-", name).lower()

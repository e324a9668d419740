"""Runs in a real guest, and takes its packages through an update without a network.

Each package that has installation scripts is packed again from its installed files. dpkg then installs it over itself,
which replaces its files and runs its scripts and triggers as an update does. The names go to stdout.
"""

from __future__ import annotations

import io
import re
import subprocess
import sys
import tarfile
import tempfile
from pathlib import Path

INFO = Path("/var/lib/dpkg/info")
SKIPPED = re.compile(r"python3-|linux-|grub|shim|secureboot|tzdata|chrony|systemd-timesyncd")
"""Python's libraries only compile their modules. The others deal with the boot disk, the firmware or the time."""


def query(*arguments: str) -> str:
    return subprocess.check_output(["dpkg-query", *arguments], text=True)


def pack_control(package: str) -> bytes:
    fields = re.sub(r"(?m)^(Status|Conffiles|Config-Version):.*\n( .*\n)*", "", query("--status", package)).encode()
    output = io.BytesIO()
    with tarfile.open(fileobj=output, mode="w", format=tarfile.GNU_FORMAT) as archive:
        control = tarfile.TarInfo("control")
        control.size = len(fields)
        archive.addfile(control, io.BytesIO(fields))
        for path in INFO.glob(f"{package}.*"):
            if path.stem == package and path.suffix not in (".list", ".md5sums"):  # dpkg generates these
                archive.add(path, path.suffix.removeprefix("."))
    return output.getvalue()


def pack_data(package: str) -> bytes:
    files = re.findall(r"(?m)^(/.*)(?:\n.*diverted .*to: (.*))?", query("--listfiles", package))
    directories = {name.rpartition("/")[0] for name, _ in files}
    output = io.BytesIO()
    with tarfile.open(fileobj=output, mode="w", format=tarfile.GNU_FORMAT) as archive:
        for name, diverted_to in files:
            # A package's /lib is a directory, although it is a link on the disk.
            path = Path(name).resolve() if name in directories else Path(diverted_to or name)
            if path.exists() or path.is_symlink():
                archive.add(path, f".{name}", recursive=False)
    return output.getvalue()


def write_deb(package: str, path: Path) -> None:
    """Write the ar archive directly, because dpkg-deb would need a copy of the files first."""
    members = {"debian-binary": b"2.0\n", "control.tar": pack_control(package), "data.tar": pack_data(package)}
    with path.open("wb") as deb:
        deb.write(b"!<arch>\n")
        for name, content in members.items():
            deb.write(f"{name:16}{0:<12}{0:<6}{0:<6}{100644:<8}{len(content):<10}`\n".encode() + content)


def main() -> None:
    packages = sorted(path.stem for path in INFO.glob("*.postinst") if not SKIPPED.match(path.name))
    with tempfile.TemporaryDirectory() as directory:
        for package in packages:
            write_deb(package, Path(directory, f"{package}.deb"))
        subprocess.run(["dpkg", "--force-confold", "--install", "-R", directory], stdout=sys.stderr, check=True)
    sys.stdout.write("\n".join(packages))


if __name__ == "__main__":
    main()

"""Runs unpack_drive.sh in a real bash, with the real decompressors."""

import gzip
import os
import shlex
import shutil
import subprocess
import sys

import pytest

from support.unpacking_host import SCRIPT, ThisMachine

pytestmark = [
    pytest.mark.skipif(sys.platform != "linux", reason="a host has GNU's programs and a newer bash"),
    pytest.mark.skipif(not shutil.which("zstd"), reason="zstd is not installed"),
]

DRIVE = b"start" + bytes(4 << 20) + b"end"
PACKERS = {
    "vma": bytes,
    "vma.gz": gzip.compress,
    "vma.zst": lambda data: subprocess.run(["zstd", "-c"], input=data, capture_output=True, check=True).stdout,
}
SNAPSHOT = "pbs:backup/vm/100/2027-01-05T01:00:00Z"

ANSWERING_PVESM = """#!/bin/sh
cd "$STORAGE"
test -s answers && head -n 1 answers && exec sed -i 1d answers
test -p answered && : >answered && rm answered
echo 'local nfs active 900 100 800 11.11%'
"""
"""Gives each line of a file once. If it is asked again after the last, it lets the archive flow, and has room."""


@pytest.fixture
def host(tmp_path):
    return ThisMachine(tmp_path)


@pytest.mark.parametrize("ending", PACKERS)
def test_drive_arrives_in_a_private_sparse_file_whatever_the_names(host, tmp_path, ending):
    name = "it's $(touch x) ${HOME} *"
    (tmp_path / f"{name}.{ending}").write_bytes(PACKERS[ending](DRIVE))
    image = tmp_path / f"{name}.raw"

    result = host.unpack(image, len(DRIVE), f"local:backup/{name}.{ending}")

    assert (result.exit_code, image.read_bytes() == DRIVE) == (0, True), result.stderr
    assert (image.stat().st_mode & 0o777, image.stat().st_blocks * 512 < 1 << 20) == (0o600, True)
    assert "progress 100%" in result.stdout


def test_archive_that_is_cut_short_fails_with_the_decompressors_message(host, tmp_path):
    (tmp_path / "a.vma.zst").write_bytes(PACKERS["vma.zst"](DRIVE)[:-2])

    result = host.unpack(tmp_path / "image", len(DRIVE), "local:backup/a.vma.zst")

    assert (result.exit_code not in (0, 28), "premature end" in result.stderr) == (True, True)


def test_existing_file_is_not_used_because_its_blocks_would_stay(host, tmp_path):
    (tmp_path / "a.vma").write_bytes(DRIVE)
    (tmp_path / "image").write_text("earlier")

    result = host.unpack(tmp_path / "image", len(DRIVE), "local:backup/a.vma")

    assert (result.exit_code, (tmp_path / "image").read_text()) == (1, "earlier")


@pytest.mark.parametrize(("reserve_kib", "variables"), [(1 << 50, {}), (1, {"PVESM_FAILS": "1"})])
def test_unit_stops_if_the_room_is_short_or_unknown(host, tmp_path, reserve_kib, variables):
    (tmp_path / "a.vma").write_bytes(DRIVE)
    host.variables |= variables | {"VMA_TAKES_S": "500"}

    result = host.unpack(tmp_path / "image", len(DRIVE), "local:backup/a.vma", reserve_kib=reserve_kib)

    assert (result.exit_code, (tmp_path / "image").stat().st_blocks) == (28, 0)


@pytest.mark.parametrize(("states", "exit_code"), [("----+----+", 0), ("+-----", 28)])
def test_only_five_slow_answers_of_the_storage_in_a_row_stop_the_unit(host, tmp_path, states, exit_code):
    rows = {"+": "local nfs active 900 100 800 11.11%", "-": "local nfs inactive 0 0 0 0.00%"}
    (tmp_path / "answers").write_text("".join(f"{rows[state]}\n" for state in states))
    (tmp_path / "bin/pvesm").write_text(ANSWERING_PVESM)
    (tmp_path / "bin/sleep").write_text("#!/bin/sh\n")
    (tmp_path / "bin/sleep").chmod(0o755)
    (tmp_path / "a.vma").write_bytes(DRIVE)
    os.mkfifo(tmp_path / "answered")

    stream = 'cat "$STORAGE/answered" "$STORAGE/a.vma"'
    result = host.unpack(tmp_path / "image", len(DRIVE), "local:backup/a.vma", stream)

    assert (result.exit_code, (tmp_path / "answers").read_text()) == (exit_code, "")


@pytest.mark.parametrize("exit_code", [0, 255])
def test_archive_of_another_host_arrives_through_its_stream_and_fails_with_it(host, tmp_path, exit_code):
    archive = tmp_path / "it's ${HOME}.vma"
    archive.write_bytes(DRIVE)

    stream = f"cat {shlex.quote(str(archive))} </dev/null; echo closed >&2; exit {exit_code}"
    result = host.unpack(tmp_path / "image", len(DRIVE), "local:backup/elsewhere.vma", stream)

    assert (result.exit_code, result.stderr, (tmp_path / "image").read_bytes() == DRIVE) == (
        exit_code,
        "closed\n",
        True,
    )


@pytest.mark.parametrize(
    ("namespace", "fingerprint", "has_key", "exit_code"), [("", "", False, 0), ("home", "aa:bb", True, 255)]
)
def test_backup_server_gets_its_secrets_on_the_host(
    host, tmp_path, monkeypatch, namespace, fingerprint, has_key, exit_code
):
    monkeypatch.setattr("support.unpacking_host.SCRIPT", SCRIPT.replace(b"/etc/pve/priv/storage", bytes(tmp_path)))
    (tmp_path / "pbs.pw").write_text("se$cret\n")
    if has_key:
        (tmp_path / "pbs.enc").touch()
    host.variables["PBS_EXIT_CODE"] = str(exit_code)

    result = host.unpack(tmp_path / "image", 1024, SNAPSHOT, "me@pbs@nas:8007:store", namespace, fingerprint)

    options = f" --ns home --keyfile {tmp_path}/pbs.enc" if has_key else ""
    assert result.stderr == (
        f"se$cret {fingerprint or 'none'} --verbose --format raw --skip-zero --repository me@pbs@nas:8007:store"
        f"{options} vm/100/2027-01-05T01:00:00Z drive-scsi20.img.fidx {tmp_path}/image\n"
    )
    assert (result.exit_code, result.stdout) == (exit_code, "progress 1% (read 20971520 bytes)\n")

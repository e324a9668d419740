"""Reading setup scripts, their keys in `.env`, and their output."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from homelab import config
from homelab.config.setup_scripts import MAX_BYTES, UnusableScript, normalize, read_script
from homelab.guest.new_os.script_runner import TAIL_CHARS, ScriptOutput
from homelab.model.settings import ScriptSource, Via

SCRIPT = "#!/bin/sh\necho grüße\n"


@pytest.mark.parametrize(
    "data",
    [
        SCRIPT.encode(),
        SCRIPT.encode("utf-8-sig"),
        SCRIPT.replace("\n", "\r\n").encode("utf-8-sig"),
        SCRIPT.replace("\n", "\r\r\n").encode(),
        SCRIPT.replace("\n", "\r").encode(),
        SCRIPT.replace("\n", "\r\n").encode("utf-16"),
        f"\ufeff{SCRIPT}".encode("utf-16-be"),
        f"\n  {SCRIPT}".encode(),
    ],
)
def test_script_is_the_same_however_it_was_saved(data: bytes) -> None:
    assert normalize(data) == SCRIPT.encode()


@pytest.mark.parametrize("data", [b"\n  echo no shebang", b"tr -d '\r'\n", b"echo \xe9\n"])
def test_other_bytes_are_not_changed(data: bytes) -> None:
    assert normalize(data) == data


@pytest.mark.parametrize(
    ("data", "reason"),
    [
        (b"\x7fELF\x02\x01\x01\0\0", "binary"),
        (SCRIPT.encode("utf-16-le"), "UTF-16 without a byte-order mark"),
        (SCRIPT.encode("utf-32"), "UTF-32"),
        (SCRIPT.encode("utf-16") + b"reboot \n", "in two encodings"),
        (b"\xff\xfea\0\0\x01", "binary"),
        (b"#cloud-config\npackages: [htop]\n", "cloud-init"),
        (b" \r\n", "empty"),
        (b"#" * (MAX_BYTES + 1), "larger than 1 MiB"),
    ],
    ids=["binary", "utf-16-without-bom", "utf-32", "appended", "bom-and-binary", "cloud-config", "empty", "large"],
)
def test_file_that_is_not_a_script_is_rejected_with_the_reason(data: bytes, reason: str, tmp_path: Path) -> None:
    (tmp_path / "setup.sh").write_bytes(data)

    with pytest.raises(UnusableScript, match=reason) as raised:
        read_script(ScriptSource("VM_SETUP_SCRIPT_2", tmp_path / "setup.sh"))

    assert "VM_SETUP_SCRIPT_2" in raised.value.cure


def test_directory_and_pipe_are_rejected_without_blocking(tmp_path: Path) -> None:
    os.mkfifo(tmp_path / "pipe")

    for path in (tmp_path, tmp_path / "pipe"):
        with pytest.raises(UnusableScript, match="not a regular file"):
            read_script(ScriptSource("VM_SETUP_SCRIPT", path))


def test_script_of_one_vm_follows_the_common_one_and_paths_start_at_the_env_file(tmp_path: Path) -> None:
    nodes = "NODE_1=a\nSTORAGE_1=local\nNODE_2=b\nSTORAGE_2=local\n"
    (tmp_path / ".env").write_text(f"{nodes}VM_SETUP_SCRIPT=all.sh\nVM_SETUP_SCRIPT_2=/srv/b.sh\n")

    first, second = config.load(tmp_path / ".env", Via.SSH, {}).nodes

    common = ScriptSource("VM_SETUP_SCRIPT", tmp_path / "all.sh")
    assert first.setup_scripts == (common,)
    assert second.setup_scripts == (common, ScriptSource("VM_SETUP_SCRIPT_2", Path("/srv/b.sh")))


def test_end_of_the_output_is_one_line_without_terminal_codes() -> None:
    output = ScriptOutput("vm")

    for piece in (b"10%\r100%\r\n\n\x1b[1;31mgr\xc3", b"\xbc\x1b[0m\x07n\nlast"):
        output.add(piece)
    output.flush()

    assert output.describe_end() == "its output ends with: 10% | 100% | grün | last"


def test_end_of_a_long_output_is_short() -> None:
    output = ScriptOutput("vm")

    output.add(b"x" * 100_000 + b"\nthe error\n")

    assert output.describe_end().endswith("x | the error")
    assert len(output.describe_end()) < TAIL_CHARS + 50

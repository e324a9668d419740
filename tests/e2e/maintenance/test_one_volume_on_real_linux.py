"""The runbook's procedure for one volume, from a real ext4 image into a real guest. To run it:

    scripts/real-guests stories tests/e2e/maintenance/test_one_volume_on_real_linux.py

This machine plays the Proxmox host, and its "archive" is the bare image, so `zstd` and `vma` are stand-ins.
"""

import os
import re
import subprocess
import sys

import pytest

from support.manual import PAGES
from support.scenarios.on_real_linux import succeeds
from support.scenarios.world import NAME, ONLY_PVE3

pytestmark = pytest.mark.skipif("not config.getoption('--real-guests')")

SECTION = PAGES["RUNBOOK.md"].partition("\n### Get one volume back\n")[2].partition("\n## ")[0]
UNPACK, SWAP = re.findall(r"```bash\n(.*?)```", SECTION, re.DOTALL)
STORAGE = "/var/lib/rancher/k3s/storage"
VOLUME = f"{STORAGE}/pvc-2222_media_photos"
STAND_INS = """
zstd() { cat "$2"; }
vma() { mkdir "$5" && cat > "$5/disk-$4.raw"; }
ssh() { shift; "$@" | head -c "$LIMIT"; }
homelab() { "$PYTHON" -m homelab.main --env "$HOME/lab.env" "$@"; }
"""
MAKE_IMAGE = f"""
set -e
mkdir -p nas/dump m && truncate -s 64M live.raw && mkfs.ext4 -q live.raw && mount live.raw m
old=m{STORAGE}/pvc-1111_media_photos
mkdir -p "$old/my albums" && echo precious > "$old/my albums/.café" && head -c 2000000 /dev/urandom > $old/film
ln -s film $old/link && chown -R 999:998 $old && chmod 750 $old
sync -f m && cp --sparse=always live.raw nas/dump/FILE.vma.zst && umount m
"""
"""The copy is made while the file system is mounted, like a backup without a freeze."""


def test_volume_comes_back_and_a_typo_or_a_broken_transfer_leaves_it_alone(lab, homelab):
    def paste(lines, limit=1 << 30, **names):
        for placeholder, value in {"/mnt/pve/nas": f"{homelab.home}/nas", "ssh NAME": f"ssh {NAME}", **names}.items():
            lines = lines.replace(placeholder, value)
        home = {"HOME": str(homelab.home), "XDG_STATE_HOME": str(homelab.home / "state")}
        environment = home | {"PATH": os.environ["PATH"], "PYTHON": sys.executable, "LIMIT": str(limit)}
        return subprocess.run(["bash", "-c", STAND_INS + lines], cwd=homelab.home, env=environment, check=False)

    def list_volume():
        return lab.shell(NAME, f"cd {VOLUME} && find . -printf '%p %y %m %U:%G\\n' | sort").splitlines()

    succeeds(homelab, **ONLY_PVE3)
    lab.shell(NAME, f"mkdir -p {VOLUME}; echo current > {VOLUME}/file")
    before = list_volume()
    assert paste(MAKE_IMAGE).returncode == 0

    paste(UNPACK, NAMESPACE_CLAIM="media_potos")
    assert (paste(SWAP, PATH=VOLUME).returncode != 0, list_volume()) == (True, before)

    assert paste(UNPACK, NAMESPACE_CLAIM="media_photos").returncode == 0
    size = (homelab.home / "nas/volume.tgz").stat().st_size
    for limit, path in ((size // 2, VOLUME), (size - 1, VOLUME), (size, VOLUME[:-1]), (size, "")):
        assert (paste(SWAP, limit, PATH=path).returncode != 0, list_volume()) == (True, before)

    assert paste(SWAP, PATH=VOLUME).returncode == 0
    assert lab.shell(NAME, f"cat '{VOLUME}/my albums/.café' {VOLUME}.old/file") == "precious\ncurrent\n"
    assert list_volume()[0] == ". d 750 999:998" and len(list_volume()) == 5
    assert paste(SWAP, PATH=VOLUME).returncode != 0  # a second try must not replace PATH.old
    assert lab.shell(NAME, f"cat {VOLUME}.old/file") == "current\n"

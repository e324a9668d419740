"""An upgrade and its rollback, which several scenarios go through."""

from __future__ import annotations

import pytest

from real_k3s.cluster import RealCluster
from real_k3s.diary import Diary
from real_k3s.paths import RELEASES_DIR
from real_k3s.releases import list_patches


def patch_and_roll_back(cluster: RealCluster, diary: Diary) -> None:
    patches = list_patches(RELEASES_DIR)
    if len(patches) < 2:
        pytest.skip("RELEASES has only one release of its newest minor version")
    upgrade_and_roll_back(cluster, diary, old=patches[0], new=patches[-1])


def upgrade_and_roll_back(cluster: RealCluster, diary: Diary, *options: str, old: str, new: str) -> None:
    """The options are those of `upgrade`."""
    assert cluster.versions() == {old}
    lines = diary.read()
    cluster.succeeds("backup")
    cluster.mark("before-the-upgrade")

    cluster.succeeds("upgrade", *options, "--yes")

    assert cluster.versions() == {new}
    assert diary.read()[: len(lines)] == lines
    cluster.mark("after-the-upgrade")

    cluster.succeeds("restore", "--rollback", "--yes")

    assert cluster.versions() == {old}
    assert cluster.marks() & {"before-the-upgrade", "after-the-upgrade"} == {"before-the-upgrade"}
    assert diary.continues(lines)

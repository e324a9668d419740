"""Which edits of the flags reach a node while its new release does not start."""

import pytest

from homelab.k3s_manager.service.corrected_flags import choose_flags
from homelab.model.k3s_args import Flag

OLD, NEW = Flag("kubelet-arg", "feature-gates=Old=true"), Flag("kubelet-arg", "max-pods=200")


@pytest.mark.parametrize(
    "flag",
    [
        Flag("disable", "traefik"),
        Flag("disable-helm-controller", "true"),
        Flag("cluster-cidr", "10.50.0.0/16"),
        Flag("secrets-encryption", "true"),
        Flag("embedded-registry", "true"),
    ],
    ids=str,
)
def test_flag_that_shapes_the_cluster_is_neither_added_nor_removed(flag):
    assert choose_flags((OLD, flag), (NEW,)) == (flag, NEW)
    assert choose_flags((OLD,), (flag, NEW)) == (NEW,)

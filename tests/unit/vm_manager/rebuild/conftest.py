import pytest

from homelab.context.cluster_lock import ClusterLock


@pytest.fixture(autouse=True)
def _holding_the_lock(monkeypatch):
    """The fake Proxmox of these tests has no pools."""
    monkeypatch.setattr(ClusterLock, "try_to_hold", lambda _: True)

"""How a size from Proxmox or from a VM's notes is shown."""

import pytest

from homelab.model.sizes import format_disk_size


@pytest.mark.parametrize(("text", "shown"), [("10G", "10 GiB"), ("3584M", "3.5 GiB"), ("?", "unknown size")])
def test_disk_size_is_shown_like_every_other_size(text, shown):
    assert format_disk_size(text) == shown

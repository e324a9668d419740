"""The record of the VMs that were given up with their host."""

import pytest

from homelab.errors import Misunderstood
from homelab.state import abandoned_vms


@pytest.mark.parametrize("text", ["", '[{"name": "k3s', "null", '[{"name": "k3s-vm-pve3"}]'])
def test_damaged_record_does_not_mean_that_no_vm_was_given_up(tmp_path, text):
    (tmp_path / abandoned_vms.FILE).write_text(text)

    with pytest.raises(Misunderstood, match="is damaged"):
        abandoned_vms.load(tmp_path)

"""Whether the custom cloud-init file of a VM would let homelab log in to a new OS."""

from contextlib import nullcontext
from unittest.mock import Mock

import pytest

from homelab.errors import NodeFailed
from homelab.vm_manager.preflight.vm_config import check_custom_cloud_init_file
from support.fake_shell import done
from support.fake_transport import FakeTransport
from unit.builders import node_config, vm


@pytest.mark.parametrize(
    ("settings", "is_refused"),
    [
        pytest.param("users: [admin]", True, id="another user"),
        pytest.param("users: [admin", False, id="invalid YAML"),
        pytest.param("users: [{name: admin, expiredate: 2032-02-30}]", False, id="impossible date"),
    ],
)
def test_file_blocks_a_rebuild_only_if_it_is_known_to_lack_the_login(settings, is_refused):
    root = FakeTransport({})
    root.respond = lambda _: done(f"#cloud-config\n{settings}\n")
    found = vm({"cicustom": "user=local:snippets/user.yaml"})

    with pytest.raises(NodeFailed, match="lacks the user ubuntu") if is_refused else nullcontext():
        check_custom_cloud_init_file(Mock(root=lambda _: root), node_config(), found, "user", "ubuntu", ())

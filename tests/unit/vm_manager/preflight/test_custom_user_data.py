"""Whether the custom cloud-init files of a VM would spoil a new OS."""

from contextlib import nullcontext
from unittest.mock import Mock

import pytest

from homelab.errors import NodeFailed
from homelab.planning.specification.snippets import build_setting, installs_k3s
from homelab.vm_manager.preflight.vm_config import (
    check_custom_cloud_init_file,
    find_formatting_obstacle,
    judge_user_snippet,
)
from support.fake_shell import done
from support.fake_transport import FakeTransport
from unit.builders import node_config, vm

USER = "user=local:snippets/user.yaml"
VENDOR = "vendor=local:snippets/vendor.yaml"
INSTALL = "runcmd: ['curl -sfL https://get.k3s.io | sh -']"
FORMAT = "runcmd: [mkfs.ext4 /dev/sdb]"
NESTED = f"a: {'[' * 2000}{']' * 2000}"


@pytest.mark.parametrize(
    ("settings", "cicustom", "joins_k3s", "objection"),
    [
        pytest.param("ssh_authorized_keys: [KEY]", USER, True, "", id="harmless"),
        pytest.param("packages: [git]", USER, True, "it lacks the SSH key of this machine", id="another key"),
        pytest.param("users: [admin, KEY]", USER, True, "it lacks the user ubuntu", id="another user"),
        pytest.param("users: [admin]", f"{USER},{VENDOR}", True, "", id="vendor data may add the login"),
        pytest.param("users: [admin", USER, True, "", id="invalid YAML"),
        pytest.param("users: [KEY, {name: ubuntu, expiredate: 2032-02-30}]", USER, True, "", id="impossible date"),
        pytest.param(NESTED, USER, False, "it is nested more than 100 levels deep, and may format a disk", id="nested"),
        pytest.param(INSTALL, f"{USER},{VENDOR}", True, "it installs k3s", id="installs k3s"),
        pytest.param(FORMAT, f"{USER},{VENDOR}", False, "it formats a disk", id="formats a disk"),
        pytest.param(f"{INSTALL}\nssh_authorized_keys: [KEY]", USER, False, "", id="homelab installs no k3s"),
    ],
)
def test_user_snippet_is_left_out_only_if_it_is_known_to_do_harm(settings, cicustom, joins_k3s, objection):
    text, found = f"#cloud-config\n{settings}\n", vm({"cicustom": cicustom})

    assert judge_user_snippet(text, found, "ubuntu", ["KEY"], joins_k3s=joins_k3s) == objection


@pytest.mark.parametrize("joins_k3s", [True, False])
def test_user_snippet_that_only_includes_other_files_may_install_k3s(joins_k3s):
    text = "#include\nhttps://example.com/node.yaml\n"

    assert bool(judge_user_snippet(text, vm({"cicustom": USER}), "ubuntu", ["KEY"], joins_k3s=joins_k3s)) is joins_k3s


@pytest.mark.parametrize(
    ("line", "is_installer"),
    [
        ("- curl -sfL https://get.k3s.io | sh -s - server --cluster-init  # the first server", True),
        ("- INSTALL_K3S_SKIP_DOWNLOAD=true /opt/setup.sh", True),
        ("- [sh, /opt/install-k3s.sh]", True),
        ("- curl -sfL https://rancher-mirror.rancher.cn/k3s/k3s-install.sh | sh -", True),
        ("- k3sup join --local", True),
        ("- wget https://github.com/k3s-io/k3s/releases/latest/download/k3s", True),
        ("    ExecStart=/usr/local/bin/k3s agent", True),
        ("# - curl -sfL https://get.k3s.io | sh -", False),
        ('- echo "step #1" && curl -sfL https://get.k3s.io | sh -', True),
        ("hostname: k3s-vm-pve1", False),
        ("- path: /etc/rancher/k3s/registries.yaml", False),
        ("final_message: the k3s server has booted", False),
    ],
)
def test_installer_of_k3s_is_told_from_other_mentions_of_k3s(line, is_installer):
    assert installs_k3s(f"#cloud-config\nruncmd:\n{line}\n") is is_installer


@pytest.mark.parametrize(
    ("settings", "joins_k3s", "is_refused"), [(INSTALL, True, True), (INSTALL, False, False), ("a: b", True, False)]
)
def test_vendor_snippet_that_would_start_a_second_cluster_blocks_a_rebuild(settings, joins_k3s, is_refused):
    root = FakeTransport({})
    root.respond = lambda _: done(f"#cloud-config\n{settings}\n")
    pve, found = Mock(root=lambda _: root), vm({"cicustom": VENDOR})

    with pytest.raises(NodeFailed, match="installs k3s") if is_refused else nullcontext():
        check_custom_cloud_init_file(pve, node_config(), found, "vendor", joins_k3s=joins_k3s)


@pytest.mark.parametrize(
    ("settings", "cicustom", "is_refused"),
    [
        (FORMAT, VENDOR, True),
        (FORMAT, USER, False),
        ("a: b", VENDOR, False),
        pytest.param(NESTED, VENDOR, True, id="too deep to tell"),
    ],
)
def test_snippet_that_formats_blocks_a_rebuild_only_if_it_cannot_be_left_out(settings, cicustom, is_refused):
    root = FakeTransport({})
    root.respond = lambda _: done(f"#cloud-config\n{settings}\n")

    problem = find_formatting_obstacle(Mock(["root"], root=lambda _: root), vm({"cicustom": cicustom}))

    assert (problem is not None) is is_refused


@pytest.mark.parametrize(
    ("cicustom", "snippet", "setting"),
    [
        (USER, "", {"cicustom": ""}),
        (f"{USER},{VENDOR}", "", {"cicustom": VENDOR}),
        (VENDOR, "local:snippets/user.yaml", {"cicustom": f"{VENDOR},{USER}"}),
        (USER, "local:snippets/user.yaml", {}),
        (VENDOR, "", {}),
    ],
)
def test_only_the_user_snippet_is_changed_and_only_if_it_differs(cicustom, snippet, setting):
    assert build_setting(vm({"cicustom": cicustom}).config, snippet) == setting

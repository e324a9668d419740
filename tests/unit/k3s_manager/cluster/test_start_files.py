"""Which mistakes in its files would keep a running k3s from starting again."""

import posixpath
from types import SimpleNamespace
from typing import Any

import pytest

from homelab.errors import Refused
from homelab.k3s_manager.cluster.k3s_config import CONFIG_FILE, parse_config_file
from homelab.k3s_manager.cluster.server import REGISTRIES
from homelab.k3s_manager.cluster.start_files import list_unparsable_files
from unit.builders import k3s_node

TYPO = "token: canary\nkubelet-arg: [max-pods=200\n"
OWN_DROP_IN = f"{CONFIG_FILE}.d/50-homelab.yaml"


@pytest.mark.parametrize(
    ("path", "text", "settings", "is_found"),
    [
        (CONFIG_FILE, TYPO, None, True),
        (CONFIG_FILE, "- a list", {}, True),
        (CONFIG_FILE, "# only a comment", {}, False),
        (CONFIG_FILE, "debug: true\n---\n", {}, False),
        (CONFIG_FILE, TYPO, {"config": "/etc/k3s.yaml"}, False),
        ("/etc/k3s.yaml", TYPO, {"config": "/etc/k3s.yaml"}, True),
        (f"{CONFIG_FILE}.d/mine.YML", TYPO, {}, True),
        (f"{CONFIG_FILE}.d/mine.yaml.bak", TYPO, {}, False),
        (OWN_DROP_IN, TYPO, {}, False),
        (REGISTRIES, "mirrors:\n  *:\n", {}, True),
        (REGISTRIES, 'mirrors:\n  "*":\n', {}, False),
        (REGISTRIES, "mirrors:\t\n  docker.io:\t{}\t# a comment\n", {}, False),
        (REGISTRIES, "mirrors:\n\tcanary:\n", {}, True),
        (CONFIG_FILE, "token: *canary", {}, True),
        (CONFIG_FILE, "---\n", {}, False),
        (CONFIG_FILE, "a: =\nb: 2026-13-13\nc: !d e\ntls-san: [fd00::]", {}, False),
        (CONFIG_FILE, r"""{a: "it\'s", b: "\\'", c: 'd\'}""", {}, False),
        ("/etc/mirrors.yaml", TYPO, {"private-registry": "/etc/mirrors.yaml"}, True),
    ],
)
def test_only_a_file_that_k3s_will_read_counts_and_its_content_is_not_shown(path, text, settings, is_found):
    directory, name = posixpath.split(path)
    machine: Any = SimpleNamespace(
        file={path: text}.get,
        list_directory=lambda listed: [name] if listed == directory else [],
        remote=SimpleNamespace(ssh_command="ssh node"),
    )

    problems = list_unparsable_files(machine, k3s_node("node", settings=settings), replaced=[OWN_DROP_IN])

    assert [path in problem.why for problem in problems] == ([True] if is_found else [])
    assert "canary" not in repr(problems)


def test_file_that_cannot_be_read_is_skipped_and_hides_no_mistake_in_another():
    def read(path):
        if path != REGISTRIES:
            raise Refused(f"{path} cannot be read", "Input/output error", status=1)
        return TYPO

    machine: Any = SimpleNamespace(
        file=read, list_directory=lambda _: ["mine.yaml"], remote=SimpleNamespace(ssh_command="ssh node")
    )

    (problem,) = list_unparsable_files(machine, k3s_node("node", settings={}))

    assert REGISTRIES in problem.why


def test_settings_with_tabs_that_allow_a_rebuild_can_be_read_after_it():
    assert parse_config_file(CONFIG_FILE, "data-dir:\t/srv/k3s\t\n") == {"data-dir": "/srv/k3s"}

"""`.env.example` explains every key of the table, and no other."""

from __future__ import annotations

import re
from dataclasses import replace
from pathlib import Path

import pytest

from homelab.cli.help_topics import TOPICS
from homelab.config.build import RawValues, build
from homelab.config.keys import KEYS, NAMES
from homelab.errors import ConfigError
from homelab.main import main
from homelab.model.settings import Config, Via

PROJECT = Path(__file__).parents[2]
EXAMPLE = (PROJECT / ".env.example").read_text(encoding="utf-8")
ASSIGNMENT = re.compile(r"^(# )?([A-Z][A-Z0-9_]*)=(.*)$", re.MULTILINE)
TOKEN = "root@pam!homelab=secret"


def assignments(*, commented: bool) -> dict[str, str]:
    """Return the example's keys and values, including commented-out ones if `commented` is set."""
    return {match[2]: match[3] for match in ASSIGNMENT.finditer(EXAMPLE) if commented or not match[1]}


@pytest.fixture(autouse=True)
def home(monkeypatch):
    monkeypatch.setenv("HOME", "/nonexistent")


def read(values: dict[str, str]) -> Config:
    return build(RawValues(values | {"API_TOKEN": TOKEN}), Via.AUTO)


def comments() -> dict[str, str]:
    """Return the comment above each key, up to the previous blank line. STORAGE_1 is listed as STORAGE_n."""
    blocks = [block.rpartition("\n") for block in EXAMPLE.strip().split("\n\n")]
    return {re.sub("_1$", "_n", found[2]): text for text, _, last in blocks if (found := ASSIGNMENT.match(last))}


def test_example_has_exactly_the_supported_keys() -> None:
    assert {re.sub("_[0-9]+$", "_n", key) for key in assignments(commented=True)} == NAMES


@pytest.mark.parametrize("key", KEYS, ids=lambda key: key.name)
def test_key_is_explained(key):
    shown = f"# {key.name.replace('_n', '_1')}={key.default}"
    lines = comments().get(key.name, "").splitlines()
    assert lines, f".env.example lacks sentences, and below them: {shown}"
    assert lines[-1].endswith("."), lines
    assert all(line.startswith("# ") and len(line) <= 120 for line in lines), lines


def test_topics_that_the_example_refers_to_exist() -> None:
    cited = set(re.findall(r"`homelab help (\S+)`", EXAMPLE.replace("\n# ", " ")))

    assert cited
    assert cited <= set(TOPICS)


def test_example_has_each_key_once() -> None:
    keys = [match[2] for match in ASSIGNMENT.finditer(EXAMPLE)]
    assert sorted(keys) == sorted(set(keys))


def test_example_asks_only_for_the_token() -> None:
    with pytest.raises(ConfigError) as error:
        build(RawValues(assignments(commented=False)), Via.AUTO)
    assert [problem.what for problem in error.value.problems] == ["API_TOKEN is not set"]


def test_example_with_a_token_describes_a_new_single_node_proxmox() -> None:
    config = read(assignments(commented=False))
    assert [(node.name, node.storage, node.bridges) for node in config.nodes] == [("pve", "local-lvm", ("vmbr0",))]
    assert (config.dropped, config.warnings) == ((), ())


def test_four_lines_add_a_node_to_the_example() -> None:
    four_lines = {"NODE_2": "new-node-name", "STORAGE_2": "local-zfs", "CPU_RATIO_2": "0.8", "MEMORY_RATIO_2": "0.8"}
    assert [node.name for node in read(assignments(commented=False) | four_lines).nodes] == ["pve", "new-node-name"]


def test_example_begins_with_what_has_to_be_filled_in() -> None:
    keys = [match[2] for match in ASSIGNMENT.finditer(EXAMPLE)]
    needed = list(assignments(commented=False))
    assert keys[: len(needed)] == needed


def test_example_is_shown_without_a_clone(capsys) -> None:
    assert main(["init", "--example"]) == 0
    assert capsys.readouterr().out == EXAMPLE


def test_token_and_names_alone_give_one_clear_problem_for_each_node() -> None:
    with pytest.raises(ConfigError) as error:
        read({"NODE_1": "a", "NODE_2": "b", "NODE_3": "c"})
    whats = [problem.what for problem in error.value.problems]
    assert whats == ["STORAGE_1 is not set", "STORAGE_2 is not set", "STORAGE_3 is not set"]


def test_commented_keys_show_their_defaults() -> None:
    def read_values(*, commented):
        # The default of HUNG_VM depends on STOPPED_VM, so `Config` does not have it.
        config = read({"HUNG_VM": "restart"} | assignments(commented=commented))
        return replace(config, nodes=tuple(node._replace(stated=()) for node in config.nodes))

    assert read_values(commented=True) == read_values(commented=False)

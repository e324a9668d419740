"""The manual keeps what its users know, and every command and link in it works."""

import re
import shlex

import pytest

from homelab.cli import parser
from homelab.cli.command_table import COMMANDS
from homelab.cli.commands.help.pages import find_page
from homelab.cli.help_topics import TOPICS
from homelab.config.keys import NAMES
from homelab.errors import ExitCode
from homelab.planning.advice.new_address import FIRST_START_COMMANDS, RESET_COMMANDS
from support.manual import HELP_PAGES, MANUAL, PAGES, PROJECT, SOURCE

CODE = re.compile(r"^ *```(?:bash|console)\n(.*?)^ *```", re.MULTILINE | re.DOTALL)
PROMISED = (
    "using CLI fallback",
    "is healthy, skipping",
    "already in cluster, skipping",
    "K3S_EXISTING_NODE_IP not set, skipping k3s join",
    "certificate verify failed",
    'homelab 2>&1 | grep "CLI fallback"',
    "homelab delete-vm <node-name> <vmid>",
    "scripts/delete_vm.py",
    'ssh root@<node>.maas "qm status <vmid>"',
    "ssh ubuntu@192.168.4.212 'sudo cat /var/lib/rancher/k3s/server/node-token'",
    "export KUBECONFIG=~/kubeconfig",
    "kubectl get nodes",
    "NODE_N=new-node-name",
    "STORAGE_N=local-zfs",
    "CPU_RATIO_N=0.8",
    "MEMORY_RATIO_N=0.8",
    "10 to 15 minutes",
    "5 to 8 minutes",
    "less than 30 seconds",
    "No action needed",
    "is stopped or otherwise unhealthy",
    "Individual node failures don't stop the workflow",
)
"""Phrases, commands and times of the runbook that users know."""


def headings(text):
    return re.findall(r"^#+ (.+)$", text, re.MULTILINE)


def anchors(text):
    """Return GitHub's anchors for the headings: lower case, without punctuation, and with hyphens for spaces."""
    return {re.sub(r"[^\w\- ]", "", heading.lower()).replace(" ", "-") for heading in headings(text)}


def links(text):
    return set(re.findall(r"\]\(#([^)]+)\)", text))


def commands():
    """Return the arguments of each `homelab` command in the manual, without the optional ones of a synopsis."""
    lines = re.findall(r"^ *(?:\$ )?homelab\b(.*)$", "\n".join(CODE.findall(MANUAL)), re.MULTILINE)
    lines += re.findall(r"`homelab((?: [^`]*)?)`", MANUAL)
    return sorted({re.split(r"#|2>&1|\||\[", line)[0].strip() for line in lines})


@pytest.mark.parametrize("phrase", PROMISED)
def test_promised_phrase_appears_in_the_runbook(phrase):
    assert phrase in " ".join(PAGES["RUNBOOK.md"].split())


@pytest.mark.parametrize("number", [1, 2, 3, 4])
def test_runbook_keeps_the_common_scenarios(number):
    assert sum(heading.startswith(f"Scenario {number}: ") for heading in headings(PAGES["RUNBOOK.md"])) == 1


@pytest.mark.parametrize("arguments", commands())
def test_documented_command_is_valid(arguments):
    words = parser.expand_aliases(shlex.split(arguments.replace("<node-name>", "pve1").replace("<vmid>", "100")))
    if words[-1:] == ["--help"] or words == ["--version"]:
        return
    parser.parse_arguments(words)


@pytest.mark.parametrize("page", PAGES)
def test_commands_have_no_comments_that_zsh_would_take_for_arguments(page):
    blocks = [block for block in CODE.findall(PAGES[page]) if not block.startswith("#!")]

    assert [line for block in blocks for line in block.splitlines() if "#" in line.split()] == []


def test_runbook_resets_etcd_with_the_commands_that_homelab_prints():
    assert "\n".join(["```bash", *RESET_COMMANDS, *FIRST_START_COMMANDS, "```"]) in PAGES["RUNBOOK.md"]


def test_running_from_a_clone_is_explained_once():
    assert MANUAL.count("poetry run python -m homelab.main") == 1


def test_exit_codes_are_those_of_the_tool():
    assert [int(code) for code in re.findall(r"^\| (\d+) \|", PAGES["RUNBOOK.md"], re.MULTILINE)] == list(ExitCode)


@pytest.mark.parametrize(
    ("page", "target"), [(page, one) for page in PAGES for one in re.findall(r"\]\((?!https:)([^)]+)\)", PAGES[page])]
)
def test_link_target_exists(page, target):
    path, _, anchor = target.partition("#")
    file = (PROJECT / page).parent / path if path else PROJECT / page
    assert file.exists()
    assert not anchor or anchor in anchors(file.read_text(encoding="utf-8"))


def test_list_of_tasks_links_every_task():
    runbook = PAGES["RUNBOOK.md"]
    listed = runbook.split("\n## I want to…\n")[1].partition("\n## ")[0]
    tasks = runbook[runbook.index("\n## Set up\n") : runbook.index("\n## Troubleshooting\n")]

    assert anchors(CODE.sub("", tasks)) - links(listed) == set()


def test_every_page_is_a_topic_that_the_runbook_lists():
    index = PAGES["RUNBOOK.md"].split("\n## Reference\n")[1]

    assert set(re.findall(r"\]\((\S+\.md)\)", index)) == set(HELP_PAGES)
    assert set(map(find_page, TOPICS)) == {PROJECT / page for page in PAGES}


def test_topics_name_real_commands_and_are_not_hidden_by_one():
    assert {command for topic in TOPICS.values() for command in topic.commands} <= set(COMMANDS)
    assert not set(TOPICS) & set(COMMANDS)


def test_keys_in_the_manual_exist():
    keys = {re.sub(r"_(\d+|N)$", "_n", key) for key in re.findall(r"`([A-Z][A-Z0-9]+_\w+)", MANUAL)}

    of_restic = {"RESTIC_REST_USERNAME", "RESTIC_REST_PASSWORD"}
    assert keys - NAMES == {"HTTPS_PROXY", "NO_COLOR", "REQUESTS_CA_BUNDLE", *of_restic}


def test_no_message_names_the_file_of_the_runbook():
    assert " RUNBOOK.md" not in SOURCE, "an installation has no such file for the user to open"

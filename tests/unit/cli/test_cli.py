"""The command line."""

from __future__ import annotations

import inspect
import re
import subprocess
import sys
from importlib import metadata
from pathlib import Path

import pytest

from homelab.cli.command_table import COMMANDS
from homelab.cli.options import read_request
from homelab.cli.parser import build_parser, expand_aliases, parse_arguments
from homelab.main import main
from homelab.model.settings import RequestByName


def args_of(words):
    return parse_arguments(words)[1]


def general_options(words):
    args = args_of(words)
    return args.env, args.via, args.dry_run, args.json, args.verbose, args.quiet


def test_no_arguments_mean_a_real_run_over_whatever_transport_works() -> None:
    assert parse_arguments([])[0] == "run"
    assert general_options([]) == (None, "auto", False, False, False, False)
    assert read_request(args_of([])) == RequestByName()


def test_all_arguments_are_parsed() -> None:
    options = general_options(["--env", "lab.env", "--via", "ssh", "--dry-run", "--json", "--verbose"])
    assert options == (Path("lab.env"), "ssh", True, True, True, False)
    assert args_of(["--quiet"]).quiet
    assert read_request(args_of(["--cron"])) == RequestByName(is_unattended=True)
    assert args_of(["-v"]).verbose


def test_names_may_be_given_more_than_once() -> None:
    words = ["--node", "pve1", "--node", "pve2", "--replace", "pve1", "--force-replace", "k3s-vm-pve2"]
    words += ["--allow-data-loss", "pve1"]

    request = RequestByName(("pve1", "pve2"), ("pve1",), ("k3s-vm-pve2",), data_loss=("pve1",))
    assert read_request(args_of(words)) == request


def test_arguments_of_the_process_are_the_default(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("sys.argv", ["homelab", "--via", "api"])
    monkeypatch.setattr("homelab.cli.commands.run.run", lambda _args, app: 7 if app.via.value == "api" else 1)
    assert main() == 7


def test_command_may_come_before_or_after_the_options() -> None:
    before = parse_arguments(["doctor", "--env", "lab.env", "--json", "--node", "pve1"])

    assert before == parse_arguments(["--env", "lab.env", "--json", "--node", "pve1", "doctor"])
    assert before == parse_arguments(["--env", "lab.env", "doctor", "--json", "--node", "pve1"])
    assert (before[0], before[1].node) == ("doctor", ["pve1"])


def test_plan_is_a_dry_run_with_the_options_of_a_run() -> None:
    options = ["--node", "pve1", "--replace", "pve1", "--json"]

    assert args_of(["plan", *options]) == args_of(["--dry-run", *options])
    assert args_of(["--cron", "plan"]) == args_of(["--cron", "--dry-run"])


@pytest.mark.parametrize(
    ("words", "said"),
    [
        (["plan", "--yes"], "plan does not accept --yes"),
        (["--cron", "--yes"], "--yes cannot be used with --cron"),
        (["create-cluster", "pve1"], "unrecognized arguments: pve1"),
        (["status", "--nod", "pve1"], "unrecognized arguments: --nod pve1"),
        (["doctor", "--yes"], "doctor does not accept --yes"),
        (["forget-cluster", "--node", "pve1"], "forget-cluster does not accept --node"),
    ],
)
def test_only_forget_cluster_takes_confirmation_and_it_covers_all_nodes(words, said, capsys):
    assert args_of(["forget-cluster", "--yes"]).yes
    with pytest.raises(SystemExit):
        parse_arguments(words)

    assert said in capsys.readouterr().err


@pytest.mark.parametrize(
    "option", [["--dry-run"], ["--cron"], ["--replace", "a"], ["--force-replace", "a"], ["--allow-data-loss", "a"]]
)
def test_run_option_is_rejected_with_another_command(option: list[str], capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit) as end:
        parse_arguments(["doctor", *option])

    assert end.value.code == 2
    assert f"doctor does not accept {option[0]}, which is an option of run" in capsys.readouterr().err


@pytest.mark.parametrize(
    "arguments",
    [
        *(["--via", "telnet"], ["--dry"], ["pve"], ["doctor", "doctor"], ["--env"], ["--node"]),
        *(["-v", "--quiet"], ["-v", "--cron"], ["--cron", "--replace", "pve1"], ["--cron", "--force-replace", "pve1"]),
        ["--cron", "--allow-data-loss", "pve1"],
    ],
)
def test_wrong_usage_exits_with_2(arguments: list[str], capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit) as end:
        parse_arguments(arguments)
    assert end.value.code == 2
    assert "usage: poetry run python -m homelab.main" in capsys.readouterr().err


def test_help_of_a_run_names_every_option_and_exit_code(capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit) as end:
        parse_arguments(["run", "--help"])
    assert end.value.code == 0
    text = capsys.readouterr().out
    names = ("--env", "--via", "--dry-run", "--json", "--verbose", "--quiet", "--cron", "NAME")
    assert all(option in text for option in (*names, "--allow-data-loss"))
    assert [line.split()[0] for line in text.split("exit codes:\n")[1].split("\n\n")[0].splitlines()] == [
        "0",
        "1",
        "2",
        "3",
        "4",
        "130",
    ]


@pytest.fixture
def shown(capsys, monkeypatch):
    """Run `homelab WORDS` in 80 columns, check its exit code, and return its output."""
    monkeypatch.setenv("COLUMNS", "80")
    monkeypatch.setenv("HOMELAB_TYPED_AS", "homelab")

    def run(*words, exit_code=0):
        assert main(words) == exit_code
        return "".join(capsys.readouterr())

    return run


def test_help_is_short_and_lists_every_command(shown):
    lines = shown("--help").splitlines()

    assert len(lines) < 36
    assert max(map(len, lines)) <= 80
    described, _, rest = shown("--help").partition("Other: ")
    everyday = [line.split()[0] for line in described.splitlines() if line.startswith("  ")]
    assert [*everyday, *rest.partition("\n\n")[0].replace(",", "").split()] == list(COMMANDS)
    assert shown("-h") == shown("--help")
    assert shown("help").startswith("\n".join(lines[2:]))


@pytest.mark.parametrize("command", sorted(set(COMMANDS) - {"demo"}))
def test_each_command_has_its_own_help_of_80_columns(shown, command):
    text = shown(command, "--help")

    assert text.startswith(f"usage: homelab {command} [-h]")
    assert max(map(len, text.splitlines())) <= 80
    assert shown("help", command) == shown("--help", command) == text


@pytest.mark.parametrize(
    ("command", "own"),
    [
        ("status", {"--details"}),
        ("kubeconfig", {"--output"}),
        ("forget-cluster", {"--yes"}),
        ("plan", {"--allow-data-loss", "--skip-setup-script", "--cron", "--every"}),
        ("rebuild", {"--force", "--allow-data-loss", "--skip-setup-script", "--dry-run", "--yes"}),
    ],
)
def test_help_of_a_command_has_only_its_options(shown, command, own):
    options = set(re.findall(r"^  (?:-\w, )?(--[\w-]+)", shown(command, "--help"), re.MULTILINE))

    assert options == own | {"--help", "--json", "--quiet", "--verbose", "--env", "--via"}


@pytest.mark.parametrize(
    ("typed", "word", "meant"),
    [
        ("stauts", "stauts", ["homelab status"]),
        ("--env x.env Destroy", "Destroy", ["homelab destroy"]),
        ("delete pve1 100", "delete", ["homelab delete-vm NAME"]),
        ("update", "update", ["homelab upgrade", "homelab renew"]),
        ("apply", "apply", ["homelab"]),
        ("up", "up", ["homelab start --all", "homelab plan"]),
        ("down", "down", ["homelab stop --all"]),
        ("reset", "reset", ["homelab restart NAME"]),
        ("restrat", "restrat", ["homelab restart"]),
        ("apply", "apply", ["homelab"]),
        ("replace pve1", "replace", ["homelab rebuild NAME"]),
        ("kube", "kube", ["homelab kubeconfig"]),
        ("pve1", "pve1", ["homelab --help"]),
    ],
)
def test_unknown_command_gets_suggestions(shown, typed, word, meant):
    _usage, error, _question, *commands = shown(*typed.split(), exit_code=2).splitlines()

    assert error == f"homelab: error: unknown command '{word}'"
    assert commands == [f"  {command}" for command in meant]


@pytest.mark.parametrize(
    ("typed", "said"),
    [
        ("--dryrun", "unrecognized arguments: --dryrun; did you mean --dry-run?"),
        ("status --xyzzy", "unrecognized arguments: --xyzzy"),
        ("status --output x", "status does not accept --output, which is an option of kubeconfig"),
        ("plan status pve1", "unrecognized arguments: status pve1"),
    ],
)
def test_typo_gets_a_one_line_suggestion(shown, typed, said):
    assert shown(*typed.split(), exit_code=2).splitlines()[1:] == [f"homelab: error: {said}"]


@pytest.mark.parametrize("command", ["status", "doctor", "trust", "plan", "run"])
def test_names_after_a_command_limit_it_to_these_nodes(command):
    named = parse_arguments([command, "pve1", "--json", "101"])

    assert named == parse_arguments([command, "--node", "pve1", "--node", "101", "--json"])


def test_run_is_the_same_as_no_command():
    assert parse_arguments(["run", "--cron"]) == parse_arguments(["--cron"])


@pytest.mark.parametrize("name", ["demo", "status", "plan", "help", "ssh"])
def test_node_or_file_may_have_the_name_of_a_command(name):
    words = ["--env", name, "--via", "ssh", "--node", name, "--replace", name]

    assert expand_aliases(words) == words
    assert parse_arguments(words)[0] == "run"


@pytest.mark.parametrize("name", sorted(COMMANDS.keys() - {"run", "plan"}))
def test_plan_previews_every_command_that_has_a_dry_run(name):
    has_dry_run = "--dry-run" in build_parser(name).format_help()

    assert expand_aliases(["plan", name]) == ([name, "--dry-run"] if has_dry_run else ["plan", name])


def test_command_with_options_of_its_own_may_follow_them_and_is_never_mistaken_for_a_run():
    name, args = parse_arguments(["-v", "--env=x.env", "--via", "api", "renew", "pve1"])

    assert (name, args.names, args.verbose, args.env, args.via) == ("renew", ["pve1"], True, Path("x.env"), "api")


@pytest.mark.parametrize("name", COMMANDS)
def test_every_command_follows_the_convention(name):
    module = COMMANDS[name].load()

    assert list(inspect.signature(module.add_arguments).parameters) == ["parser"]
    assert list(inspect.signature(module.run).parameters) == ["args", "app"]


def test_top_level_help_imports_no_command():
    code = "import sys; from homelab.cli.app import main; main(['--help']); print(*sys.modules)"
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True)

    assert not {"homelab.cli.commands", "homelab.cli.common", "homelab.config"} & set(done.stdout.split())


def test_version_is_that_of_the_project_file_in_a_clone_and_of_the_package_elsewhere(shown, monkeypatch, tmp_path):
    (tmp_path / "pyproject.toml").write_text('[project]\nversion = "9.8.7"\n')
    monkeypatch.setattr("homelab.runtime.invocation.PROJECT", tmp_path)
    assert shown("--version") == "homelab 9.8.7\n"

    monkeypatch.setattr("homelab.runtime.invocation.IS_CHECKOUT", False)
    assert shown("--version") == f"homelab {metadata.version('homelab')}\n"


@pytest.mark.parametrize(
    ("typed", "said"),
    [
        ("stop", "stop needs either the name of a VM or host, or --all"),
        ("restart pve1 --all", "restart needs either the name of a VM or host, or --all"),
        ("upgrade --to latest", "'latest' is not a minor version"),
        ("upgrade --to v1.33.10", "'v1.33.10' is not a minor version"),
        ("restore latest --place pve1", "expected an old and a new name"),
        ("delete-vm pve1 --place =pve2", "expected an old and a new name"),
    ],
)
def test_incomplete_or_ambiguous_argument_is_a_usage_error(shown, typed, said):
    assert said in shown(*typed.split(), exit_code=2)


def test_path_that_begins_with_a_tilde_but_names_no_user_is_kept():
    assert args_of(["--env=~no-such-user.env"]).env == Path("~no-such-user.env")

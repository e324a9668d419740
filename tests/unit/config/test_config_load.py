"""Finding and reading `.env`: places, precedence, syntax."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from homelab.config import (
    choose_new_env_path,
    env_file,
    load,
    load_message_config,
    load_without_file,
    skip_foreign_file,
)
from homelab.config.files import is_writable_by_others
from homelab.errors import ConfigError
from homelab.model.settings import NotificationConfig, Via
from homelab.runtime import invocation

NODE = "API_TOKEN=root@pam!homelab=secret-canary\nNODE_1={}\nSTORAGE_1=local-zfs\n"


@pytest.fixture
def project(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """An empty project whose package is src/homelab; the current directory and home are elsewhere."""
    for directory in ("src/homelab", "elsewhere", "home/.config/homelab"):
        (tmp_path / directory).mkdir(parents=True)
    monkeypatch.setattr(invocation, "PACKAGE", tmp_path / "src/homelab")
    monkeypatch.setattr(invocation, "PROJECT", tmp_path)
    monkeypatch.setenv("HOME", str(tmp_path / "home"))
    monkeypatch.delenv("XDG_CONFIG_HOME", raising=False)
    monkeypatch.chdir(tmp_path / "elsewhere")
    return tmp_path


def node_name(project: Path, text: str, **environment: str) -> str:
    (project / ".env").write_text(text)
    return load(None, Via.AUTO, environment).nodes[0].name


def test_search_order_is_package_project_current_directory_then_home_directory(project):
    found = []
    for name, place in {
        "home": "home/.config/homelab",
        "here": "elsewhere",
        "root": ".",
        "package": "src/homelab",
    }.items():
        (project / place / ".env").write_text(NODE.format(name))
        found.append(load(None, Via.AUTO, {}).nodes[0].name)
    assert found == ["home", "here", "root", "package"]


def test_named_file_is_read_instead_of_searching(project: Path) -> None:
    (project / ".env").write_text(NODE.format("found"))
    (project / "other.env").write_text(NODE.format("named"))
    assert load(project / "other.env", Via.AUTO, {}).nodes[0].name == "named"


def test_installed_package_looks_in_the_current_directory_and_where_the_user_keeps_settings(project, monkeypatch):
    monkeypatch.setattr(invocation, "IS_CHECKOUT", False)
    assert env_file.search_path() == [project / "elsewhere/.env", project / "home/.config/homelab/.env"]
    monkeypatch.setenv("XDG_CONFIG_HOME", "relative")
    assert env_file.search_path()[1] == project / "home/.config/homelab/.env"
    monkeypatch.setenv("XDG_CONFIG_HOME", "/etc/xdg")
    assert env_file.search_path()[1] == Path("/etc/xdg/homelab/.env")


def test_environment_wins_over_the_file_and_an_empty_variable_unsets(project: Path) -> None:
    text = NODE.format("from-file") + "K3S_EXISTING_NODE_IP=192.168.4.212\n"
    (project / ".env").write_text(text)
    config = load(None, Via.AUTO, {"NODE_1": "from-environment", "K3S_EXISTING_NODE_IP": ""})
    assert (config.nodes[0].name, config.k3s.existing_servers) == ("from-environment", ())


def test_process_environment_is_the_default(project: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (project / ".env").write_text(NODE.format("from-file"))
    monkeypatch.setenv("NODE_1", "from-process")
    assert load(None, Via.AUTO).nodes[0].name == "from-process"


def test_environment_alone_is_enough(project: Path) -> None:
    assert not (project / ".env").exists()
    environment = dict(line.split("=", 1) for line in NODE.format("pve").splitlines())
    assert load(None, Via.AUTO, environment).nodes[0].name == "pve"


@pytest.mark.usefixtures("project")
def test_node_js_variables_are_not_settings_when_there_is_no_env_file() -> None:
    with pytest.raises(ConfigError, match=r"no \.env file found"):
        load(None, Via.AUTO, {"NODE_ENV": "production", "NODE_EXTRA_CA_CERTS": "/etc/ca.pem"})


def test_missing_key_says_where_it_was_looked_for(project: Path) -> None:
    with pytest.raises(ConfigError) as error:
        load(None, Via.AUTO, {})
    folders = (project / "src/homelab", project, project / "elsewhere", project / "home/.config/homelab")
    places = ", ".join(f"{folder}/.env" for folder in folders)
    assert [str(problem) for problem in error.value.problems] == [f"no .env file found: homelab looked for {places}"]
    (project / ".env").touch()
    with pytest.raises(ConfigError) as error:
        load(None, Via.AUTO, {})
    assert error.value.problems[0].why == f"it is missing from both {project}/.env and the environment"


@pytest.mark.parametrize(
    ("line", "environment", "name"),
    [
        ("NODE_1='pve'", {}, "pve"),
        ('export NODE_1 = "pve"  # first', {}, "pve"),
        ("NODE_1=pve # first", {}, "pve"),
        ("SITE=home\nNODE_1=pve-${SITE}", {}, "pve-home"),
        ("SITE=home\nNODE_1=pve-${SITE}", {"SITE": "attic"}, "pve-attic"),
        ("NODE_1=pve-${SITE:-cellar}", {}, "pve-cellar"),
        ("NODE_1=pve${SITE}", {}, "pve"),
        ("NODE_1\nNODE_1=pve", {}, "pve"),
        ("NODE_1=pve\nNODE_1=pve", {}, "pve"),
        ("NODE_1=pve\n#NODE_1=old\nnode=x", {}, "pve"),
    ],
)
def test_file_is_read_as_python_dotenv_reads_it(
    project: Path, line: str, environment: dict[str, str], name: str
) -> None:
    assert node_name(project, NODE.replace("NODE_1={}", line), **environment) == name


def test_file_of_another_os_is_read(project: Path) -> None:
    (project / ".env").write_bytes(b"\xef\xbb\xbf" + NODE.format("pve").replace("\n", "\r\n").encode())
    assert load(None, Via.AUTO, {}).nodes[0].name == "pve"


def test_token_with_punctuation_needs_no_quotes(project: Path) -> None:
    (project / ".env").write_text(NODE.format("pve").replace("secret-canary", "a=b!c#d"))
    token = load(None, Via.AUTO, {}).api.token
    assert token and token.secret.reveal() == "a=b!c#d"


def test_key_that_appears_twice_is_warned_about_and_unknown_keys_are_not(project: Path) -> None:
    text = NODE.format("pve") + "CLOUD_USER=a\n\n\nOTHER=1\nOTHER=2\nCLOUD_USER=b\n"
    (project / ".env").write_text(text)
    config = load(None, Via.AUTO, {})
    assert config.guest.user == "b"
    assert config.warnings == (f"{project}/.env: CLOUD_USER is set in lines 4, 9; the last value is used",)


def test_line_that_cannot_be_read_is_a_warning_while_the_rest_suffices(project: Path) -> None:
    (project / ".env").write_text(NODE.format("pve") + "\ncanary secret text\n")
    assert load(None, Via.AUTO, {}).warnings == (
        f"{project}/.env, line 5 cannot be read: it is not in KEY=value format, or a closing quote is missing",
    )


def test_unreadable_line_is_an_error_if_the_rest_is_insufficient(project: Path) -> None:
    (project / ".env").write_text("API_TOKEN=root@pam!a=b\nNODE_1='pve\nSTORAGE_1=local\n")
    with pytest.raises(ConfigError) as error:
        load(None, Via.AUTO, {})
    assert [problem.what for problem in error.value.problems] == [
        "NODE_1 is not set",
        f"{project}/.env, line 2 cannot be read",
    ]


@pytest.mark.parametrize("content", [None, b"\x7fELF\0\0"])
def test_named_file_that_cannot_be_read_is_the_only_problem(project: Path, content: bytes | None) -> None:
    named = project / "named.env"
    if content is not None:
        named.write_bytes(content)
    with pytest.raises(ConfigError) as error:
        load(named, Via.AUTO, {})
    (problem,) = error.value.problems
    assert problem.what == f"{named} cannot be read"
    assert "--env" in problem.cure


def test_file_of_root_in_its_usual_place_is_named_with_the_command_that_gives_it_to_the_user(project, monkeypatch):
    def refuse(*_: object) -> None:
        raise PermissionError(13, "Permission denied")

    (project / ".env").write_text(NODE.format("pve"))
    monkeypatch.setattr(Path, "open", refuse)  # root, who may run this test, is refused nothing
    with pytest.raises(ConfigError) as error:
        load(None, Via.AUTO, {})
    (problem,) = error.value.problems
    assert problem.cure.startswith(
        f'If this is your file, take ownership of it:\n  sudo chown "$USER" {project}/.env\n'
    )


def test_account_without_a_home_directory_can_still_run(project: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def no_home() -> Path:
        raise RuntimeError("Could not determine home directory.")

    (project / ".env").write_text(NODE.format("pve"))
    monkeypatch.setattr(Path, "home", no_home)
    assert load(None, Via.AUTO, {}).guest.public_keys == ""


def test_importing_the_configuration_loads_nothing_heavy() -> None:
    heavy = ("proxmoxer", "paramiko", "requests", "yaml", "tenacity")
    code = f"import sys, homelab.cli.parser, homelab.config; print([name for name in {heavy} if name in sys.modules])"
    source = Path(__file__).parents[3] / "src"
    run = subprocess.run(
        [sys.executable, "-c", code],
        capture_output=True,
        text=True,
        check=True,
        env={"PYTHONPATH": str(source)},
        timeout=30,
    )
    assert run.stdout == "[]\n"


# --- keys that look like one of ours -----------------------------------------------------------------------------


def test_key_that_looks_like_a_typo_is_a_warning_and_others_are_ignored(project: Path) -> None:
    (project / ".env").write_text(NODE.format("a") + "KUBE_CONFIG=x\nPBS_STORAGE=backup\nSSH_KEY=x\nAPI_TOKEN_ID=y\n")
    warnings = load(None, Via.AUTO, {"STORGE_1": "of-the-environment"}).warnings
    assert warnings == (f"{project}/.env: unknown key KUBE_CONFIG: it looks like KUBECONFIG",)


@pytest.mark.parametrize(
    ("line", "meant"),
    [
        *(("STOPED_VM=keep", "STOPPED_VM"), ("MAX_REPLACEMENT=0", "MAX_REPLACEMENTS")),
        ("VOLUME_BACKUP=off", "VOLUME_BACKUPS"),
        *(("NODE_ENABLE_1=0", "NODE_ENABLED_1"), ("CPU_RATO_1=0.8", "CPU_RATIO_1")),
    ],
)
def test_typo_in_a_key_of_a_node_or_in_one_that_protects_vms_is_refused(project, line, meant):
    (project / ".env").write_text(NODE.format("a") + line + "\n")
    with pytest.raises(ConfigError) as refused:
        load(None, Via.AUTO, {})
    (problem,) = refused.value.problems
    assert (problem.what, problem.why) == (
        f"{project}/.env: unknown key {line.split('=')[0]}",
        f"it looks like {meant}",
    )
    assert problem.cure == (
        f"If you meant {meant}, rename the key.\n"
        f"If another program uses {line.split('=')[0]}, keep it and add the line {meant}= as well."
    )
    (project / ".env").write_text(NODE.format("a") + f"{line}\n{meant}=\n")
    assert load(None, Via.AUTO, {}).warnings


@pytest.mark.parametrize(
    ("text", "slip", "meant"),
    [
        ("NODE1=a\nSTORAGE_1=local\n", "NODE1", "NODE_1"),
        ("NODE_1=a\nSTORAGE_1=local\nNODE2=b\nSTORAGE_2=local\n", "NODE2", "NODE_2"),
    ],
)
def test_typo_is_named_beside_what_it_leaves_missing(project: Path, text: str, slip: str, meant: str) -> None:
    (project / ".env").write_text(text)
    with pytest.raises(ConfigError) as refused:
        load(None, Via.AUTO, {})
    (problem,) = (problem for problem in refused.value.problems if "unknown key" in problem.what)
    assert problem.what.endswith(f": unknown key {slip}")
    assert problem.cure.startswith(f"If you meant {meant}, rename the key.")


@pytest.mark.parametrize(
    ("lines", "meant"),
    [
        ("NODE=b", "NODE_2"),
        ("NODE=b\nSTORAGE=local", "NODE_2"),
        ("NODE2=b\nSTORAGE2=local", "NODE_2"),
        ("NODE=b\nNODE_2=c\nSTORAGE_2=local", "NODE_3"),
        ("NODE=a", None),
        ("NODE=", None),
        ("NODE=b\nNODE_2=", None),
        ("node=b", None),
    ],
)
def test_node_without_a_number_is_refused_unless_another_program_reads_it(project, lines, meant):
    (project / ".env").write_text(NODE.format("a") + lines + "\n")
    if meant is None:
        assert load(None, Via.AUTO, {}).warnings == ()
        return
    with pytest.raises(ConfigError) as refused:
        load(None, Via.AUTO, {})
    assert f"it looks like {meant}" in [problem.why for problem in refused.value.problems]


@pytest.mark.parametrize(
    "line",
    [
        *("node_2=b", "NODE_02=b", "NODE-2=b", "NODE_2: b", "NODE_2:b", "NODE_2 := b", "export node_2=b"),
        *("Set NODE_2=b", "- NODE_2=b", '"NODE_2": "b"', '$env:NODE_2 = "b"', "Node_2 = 'b' # second"),
    ],
)
def test_node_in_a_spelling_that_is_not_read_is_refused_with_its_line_and_nothing_else(project, line):
    (project / ".env").write_text(f"{NODE.format('a')}\n{line}\nSTORAGE_2=local\n")
    with pytest.raises(ConfigError) as refused:
        load(None, Via.AUTO, {})
    (problem,) = refused.value.problems
    assert problem.what == f"{project}/.env, line 5 has a misspelled key"
    assert problem.cure == "Change it to NODE_2=...\nIf you do not need it, remove it."


@pytest.mark.parametrize(
    ("lines", "what", "why"),
    [
        ("NODE_2 b", "line 4 cannot be read", "it is not in KEY=value format"),
        ("STOPPED_VM keep", "line 4 cannot be read", "it is not in KEY=value format"),
        ("NODE_2='b", "line 4 cannot be read", "a closing quote is missing"),
        (
            "OTHER='x\nNODE_2=b\nMORE='",
            "line 4 cannot be read",
            "a closing quote is missing, so the value includes NODE_2",
        ),
        ("NODE_2=b\nSTORAGE_2=local\nNODE_2=c", "NODE_2 has several values", "it is set in lines 4, 6"),
        ("STORAGE_1=other", "STORAGE_1 has several values", "it is set in lines 3, 4"),
        ("NODE_01=b", "line 4 has a misspelled key", "the correct spelling is NODE_1="),
        ("api-token=x", None, None),
        ("ssh_user=me", "line 4 has a misspelled key", "the correct spelling is SSH_USER="),
        ("ssh_user=me\nSSH_USER=", None, None),
    ],
)
def test_key_that_would_be_lost_is_refused_and_that_of_another_program_is_not(project, lines, what, why):
    (project / ".env").write_text(NODE.format("a") + lines + "\n")
    if what is None:
        assert load(None, Via.AUTO, {}).nodes[0].name == "a"
        return
    with pytest.raises(ConfigError) as refused:
        load(None, Via.AUTO, {})
    assert any(one.what.endswith(what) and why in one.why for one in refused.value.problems)


def test_misspelled_node_in_the_environment_is_refused(project):
    (project / ".env").write_text(NODE.format("a"))
    with pytest.raises(ConfigError) as refused:
        load(None, Via.AUTO, {"node_2": "b", "STORAGE_2": "local", "ssh_user": "of another program"})
    assert [problem.what for problem in refused.value.problems] == [
        "the environment variable node_2 has a misspelled key"
    ]


def test_commented_out_node_with_leftover_keys_is_a_warning(project):
    (project / ".env").write_text(NODE.format("a") + "#NODE_2=b\nSTORAGE_2=local\n")
    assert load(None, Via.AUTO, {}).warnings == ("NODE_2 is not set, so STORAGE_2 is not used",)


def test_key_of_one_node_is_not_flagged_as_a_typo_of_another(project: Path) -> None:
    (project / ".env").write_text(NODE.format("a") + "NODE_12=b\nSTORAGE_12=local\nVM_DISK_SIZE_12=20G\n")
    warnings = load(None, Via.AUTO, {}).warnings
    assert not any("looks like" in warning for warning in warnings)


def test_key_of_a_vm_without_its_number_has_no_effect_and_the_warning_shows_the_spelling(project: Path) -> None:
    (project / ".env").write_text(NODE.format("a") + "MEMORY_RATIO=0.8\n")

    config = load(None, Via.AUTO, {})

    assert config.nodes[0].memory_ratio == 0.5
    assert any("as in MEMORY_RATIO_1, and has no effect without one" in warning for warning in config.warnings)


def test_required_key_without_its_number_is_named_with_the_error(project: Path) -> None:
    (project / ".env").write_text("NODE_1=a\nSTORAGE=local\n")

    with pytest.raises(ConfigError, match="unknown key STORAGE: it needs the number of a VM, as in STORAGE_1"):
        load(None, Via.SSH, {})


def test_foreign_file_is_not_skipped_if_the_environment_has_a_node(project, monkeypatch):
    own_file = project / "home/.config/homelab/.env"
    own_file.write_text(NODE.format("a"))
    (project / "elsewhere/.env").write_text("TZ=UTC\n")
    assert skip_foreign_file(None, is_read_only=True) == own_file

    monkeypatch.setenv("NODE_1", "b")

    assert [skip_foreign_file(None, is_read_only=value) for value in (True, False)] == [None, None]


@pytest.mark.parametrize("text", [NODE.format("a"), "TZ=UTC\n"], ids=["own", "foreign"])
def test_first_file_is_not_skipped_for_another_of_the_same_kind(project, text):
    for directory in ("elsewhere", "home/.config/homelab"):
        (project / directory / ".env").write_text(text)

    assert [skip_foreign_file(None, is_read_only=value) for value in (True, False)] == [None, None]


def test_file_that_others_may_write_is_read_only_if_it_is_named_or_alone(project):
    stray = project / "elsewhere/.env"
    stray.write_text(NODE.format("stray"))
    stray.chmod(0o666)
    assert load(None, Via.AUTO, {}).file == stray

    (project / "home/.config/homelab/.env").write_text(NODE.format("own"))

    assert load(stray, Via.AUTO, {}).file == load(None, Via.AUTO, {"HOMELAB_ENV": str(stray)}).file == stray
    with pytest.raises(ConfigError, match="other users may write it"):
        load(None, Via.AUTO, {})
    with pytest.raises(ConfigError, match="other users may write it"):
        skip_foreign_file(None, is_read_only=True)


@pytest.mark.parametrize(
    ("mode", "owner", "link_owner", "group", "is_writable"),
    [
        pytest.param(0o644, 1000, 1000, "staff", False, id="own"),
        pytest.param(0o644, 0, 0, "root", False, id="of root"),
        pytest.param(0o600, 1001, 1001, "ann", False, id="of the caller of sudo"),
        pytest.param(0o664, 1000, 1000, "ann", False, id="private group"),
        pytest.param(0o664, 1000, 1000, "staff", True, id="shared group"),
        pytest.param(0o664, 1000, 1000, KeyError, True, id="unknown group"),
        pytest.param(0o644, 1002, 1002, "ann", True, id="of another user"),
        pytest.param(0o600, 1000, 1002, "ann", True, id="link of another user"),
    ],
)
def test_owner_and_mode_decide_whether_others_may_write(monkeypatch, mode, owner, link_owner, group, is_writable):
    monkeypatch.setattr("os.geteuid", lambda: 1000)
    monkeypatch.setenv("SUDO_UID", "1001")
    path = Mock(spec=Path, owner=lambda: "ann")
    path.stat.return_value = SimpleNamespace(st_mode=mode, st_uid=owner)
    path.lstat.return_value = SimpleNamespace(st_uid=link_owner)
    path.group.side_effect = [group]

    assert is_writable_by_others(path) == is_writable


def test_file_is_found_from_a_directory_that_was_deleted(project):
    (project / "home/.config/homelab/.env").write_text(NODE.format("a"))
    (project / "elsewhere").rmdir()

    assert load(None, Via.AUTO, {}).nodes[0].name == "a"


def test_search_continues_after_a_directory_that_cannot_be_entered(project, monkeypatch):
    (project / "home/.config/homelab/.env").write_text(NODE.format("a"))
    is_file = Path.is_file
    denied = Mock(side_effect=PermissionError)
    monkeypatch.setattr(Path, "is_file", lambda path: denied() if path.parent.name == "elsewhere" else is_file(path))

    assert load(None, Via.AUTO, {}).nodes[0].name == "a"
    assert denied.called


def test_directory_in_place_of_the_file_is_reported(project):
    with pytest.raises(ConfigError, match="elsewhere cannot be read: Is a directory"):
        load(project / "elsewhere", Via.AUTO, {})


def test_file_that_cannot_be_read_has_no_notification_targets(project):
    assert load_message_config(project / "missing.env") == NotificationConfig()


def test_new_file_is_refused_in_a_directory_without_write_access(project, monkeypatch):
    monkeypatch.setattr("os.access", lambda path, _mode: path != project)

    with pytest.raises(ConfigError) as refused:
        choose_new_env_path(project / "new/.env")

    assert [problem.why for problem in refused.value.problems] == [f"you do not have write access to {project}"]


def test_misspelled_variable_is_reported_before_there_is_a_file():
    with pytest.raises(ConfigError, match="the environment variable node_1"):
        load_without_file({"node_1": "pve"})

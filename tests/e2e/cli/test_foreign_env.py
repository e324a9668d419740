"""The current directory has the `.env` of another program, such as Docker Compose."""

import pytest


@pytest.fixture
def own_file(lab, homelab, monkeypatch):
    monkeypatch.setattr("homelab.runtime.invocation.IS_CHECKOUT", False)
    (homelab.home / ".env").write_text("COMPOSE_PROJECT_NAME=media\nNODE_ENV=production\n")
    directory = homelab.home / ".config/homelab"
    directory.mkdir(parents=True)
    return lab.write_env(directory / ".env")


def test_read_only_command_skips_it_and_its_hint_names_the_right_file(homelab, own_file):
    run = homelab.without_file({}, "plan")

    assert run.exit_code == 0, run.text
    assert f"--env {own_file}" in run.text


def test_changing_command_names_both_files(lab, homelab, own_file):
    run = homelab.without_file({})

    assert (run.exit_code, lab.requests) == (2, [])
    assert f"{homelab.home}/.env comes first" in run.err
    assert f"Add --env {own_file}" in run.err


def test_without_another_file_init_is_suggested(homelab, own_file):
    own_file.unlink()

    assert f"--env {own_file} init" in homelab.without_file({}, "status").err

"""Options that several commands share."""

import pytest

from homelab.cli.parser import parse_arguments


@pytest.mark.parametrize(
    "line",
    ["{}", "{} rebuild pve1", "rebuild pve1 {}", "init {}", "upgrade {}", "delete-vm pve1 {} 100", "destroy {} pve1"],
)
def test_y_means_yes(line):
    name, args = parse_arguments(line.format("-y").split())

    assert args.yes
    assert (name, args) == parse_arguments(line.format("--yes").split())


def test_y_is_refused_like_yes_where_nothing_is_asked(capsys):
    with pytest.raises(SystemExit):
        parse_arguments(["status", "-y"])

    assert "it has no confirmation to skip" in capsys.readouterr().err

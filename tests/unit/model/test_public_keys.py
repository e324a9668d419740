"""Proxmox copies each line of `sshkeys` into YAML without quotes, and cloud-init has to read it as text."""

from urllib.parse import unquote

import pytest
import yaml

from homelab.model import public_keys

KEY = "ssh-ed25519 AAAAkey"
OPTIONS = 'from="fe80::",permitopen="nas:22"'


@pytest.mark.parametrize(
    ("line", "sent"),
    [
        pytest.param(f"{KEY} work: laptop", f"{KEY} work laptop", id="colon before a space"),
        pytest.param(f"{KEY} a:: b:", f"{KEY} a b", id="several colons, one at the end"),
        pytest.param("ssh-ed25519\tAAAAkey\ta:\tb\x1b[D", f"{KEY} a b [D", id="tabs and a cursor key"),
        pytest.param(f"{KEY} jörg 12:34", f"{KEY} jörg 12:34", id="harmless comment"),
        pytest.param(f"{OPTIONS} {KEY} a:", f"{OPTIONS} {KEY} a", id="options"),
        pytest.param(KEY, KEY, id="no comment"),
    ],
)
def test_key_reaches_cloud_init_as_text(line, sent):
    assert yaml.safe_load(f"- {unquote(public_keys.encode([line]))}") == [sent]


def test_options_keep_even_a_colon_that_yaml_misreads_because_they_restrict_the_key():
    line = f'command="echo a: b" {KEY}'

    assert public_keys.make_yaml_safe(line) == line

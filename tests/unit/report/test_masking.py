"""Secrets are masked in the output, and nothing else is."""

from __future__ import annotations

import base64
import json
import shlex
from collections.abc import Callable
from urllib.parse import quote, quote_plus, urlencode

import pytest

from homelab.model.settings import Secret
from homelab.report.redact import redact_data, redact_text

JOIN_TOKEN = "K10" + "0a" * 32 + "::server:5f0c6a58"
AWKWARD = "o'hä /+&\"nary%-\\77"
PEM = """\
-----BEGIN EC PRIVATE KEY-----
MHcCAQEEIPcanaryAwEHoUQDQgAE
xyZcanaryCanaryCANARY==
-----END EC PRIVATE KEY-----
"""


@pytest.mark.parametrize(
    ("text", "shown"),
    [
        ("token=8c1f-canary-77", "token=***"),
        ("x8c1f-canary-77x", "x***x"),
        ("password pw refused", "password *** refused"),
        ("vmid=107, pwd", "vmid=107, pwd"),
        (f"curl said {JOIN_TOKEN} is bad", "curl said *** is bad"),
        ("Authorization: PVEAPIToken=root@pam!x=8d2e", "Authorization: PVEAPIToken=***"),
        ("{'Authorization': 'Bearer eyJhbGciOi.J9'}", "{'Authorization': 'Bearer ***'}"),
        ("proxy http://me:pass@proxy:3128 refused", "proxy http://***@proxy:3128 refused"),
        ("ssh ubuntu@pve3, see https://pve3:8006/#v1:0:18:4", "ssh ubuntu@pve3, see https://pve3:8006/#v1:0:18:4"),
    ],
    ids=["long", "long-inside-a-word", "short-word", "short-inside-a-word", "join-token", "api", "bearer", "url", "no"],
)
def test_secret_is_masked_but_text_that_merely_contains_a_short_one_is_not(text: str, shown: str) -> None:
    assert redact_text(text, [Secret("8c1f-canary-77"), Secret("pw")]) == shown


@pytest.mark.parametrize("password", ["homelab", "k3s", "root", "pve", "rancher", "schedule", "stop", "vm"])
def test_password_that_is_one_of_homelabs_own_words_leaves_commands_whole(password: str) -> None:
    commands = "homelab stop k3s-vm-pve1; homelab schedule; ssh root@pve1 ls /etc/pve /var/lib/rancher"

    assert redact_text(commands, [Secret(password)]) == commands


@pytest.mark.parametrize("password", ["homelab1", "Homelab", "my-homelab", "k3s root", "admin", "password"])
def test_any_other_weak_password_is_masked(password: str) -> None:
    assert redact_text(f"homelab: <{password}> is wrong", [Secret(password), Secret("homelab")]) == (
        "homelab: <***> is wrong"
    )


def test_own_word_is_still_masked_where_only_a_secret_can_stand() -> None:
    assert redact_text("http://me:homelab@proxy", [Secret("homelab")]) == "http://***@proxy"


def test_empty_secret_hides_nothing() -> None:
    assert redact_text("all is well", [Secret("")]) == "all is well"


def test_longer_secret_goes_before_a_shorter_one_inside_it() -> None:
    assert redact_text("canary-long-one", [Secret("canary-long"), Secret("canary-long-one")]) == "***"


def test_json_stays_json_and_numbers_stay_numbers_whatever_the_secret_is() -> None:
    data = {"vmid": 100, "running": True, "outcomes": [{"what": "password 0 refused", "cure": None}]}

    shown = json.loads(json.dumps(redact_data(data, [Secret("0")])))

    assert shown == {"vmid": 100, "running": True, "outcomes": [{"what": "password *** refused", "cure": None}]}


@pytest.mark.parametrize(
    "written",
    [
        str,
        repr,
        json.dumps,
        shlex.quote,
        quote,
        quote_plus,
        lambda text: quote(text, safe=""),
        lambda text: urlencode({"a": 1, "p": text, "b": 2}),
        lambda text: base64.b64encode(text.encode()).decode(),
        lambda text: base64.b64encode(f"user:{text}".encode()).decode(),
        lambda text: base64.b64encode(f"me: {text}, and more".encode()).decode(),
        lambda text: base64.urlsafe_b64encode(f"me:{text};".encode()).decode(),
    ],
)
def test_secret_is_hidden_however_it_is_written(written: Callable[[str], str]) -> None:
    line = f"before {written(AWKWARD)} after"

    shown = redact_text(line, [Secret(AWKWARD)])

    assert shown != line
    assert "***" in shown
    assert shown.startswith("before ")
    assert shown.endswith(" after")
    assert not [part for part in ("nary", "77", "b25hcnk", "bmFyeS", "uYXJ5") if part in shown]


def test_key_in_pem_form_is_hidden_whole_line_by_line_and_in_base64() -> None:
    encoded = base64.b64encode(PEM.encode()).decode()
    line = PEM.splitlines()[1]

    assert (
        redact_text(f"a {PEM} b {line} c client-key-data: {encoded}", [Secret(PEM)])
        == "a *** b *** c client-key-data: ***"
    )
    assert redact_text("-----BEGIN EC PRIVATE KEY-----", [Secret(PEM)]) == "-----BEGIN EC PRIVATE KEY-----"

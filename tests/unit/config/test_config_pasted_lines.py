"""A line of `.env` that was pasted or wrapped is read correctly or rejected, and never skipped."""

import pytest

from homelab import config
from homelab.errors import ConfigError
from homelab.model.settings import Via

AGE = "age1ql3z7hjy54pw3hyww5ayyfg7zqgvc7w3j2elw8zmrj2kg5sfn9aqmcac8p"
PASTED = "invisible or typographic character"
CONTINUED = "it continues the value of"


def load(tmp_path, text):
    (tmp_path / ".env").write_bytes(f"NODE_1=pve\nSTORAGE_1=local\n{text}\n".encode(errors="surrogateescape"))
    return config.load(tmp_path / ".env", Via.SSH, {})


@pytest.mark.parametrize(
    ("text", "why"),
    [
        ("K3S\u2013VIP=192.0.2.9", PASTED),
        ("\u200eK3S_VIP=192.0.2.9", PASTED),
        ("\udca0K3S_VIP=192.0.2.9", PASTED),
        ("\u00ef\u00bb\u00bfK3S_VIP=192.0.2.9", PASTED),
        ("K3S_AGENT_ARGS\uff1d--selinux", PASTED),
        ("\u2022 K3S_SERVER_ARGS=--selinux", PASTED),
        (f"\u201cBACKUP_RECIPIENTS\u201d={AGE}", PASTED),
        (f"BACKUP_RECIPIENT={AGE}", "it looks like BACKUP_RECIPIENTS"),
        (f"$ BACKUP_RECIPIENTS={AGE}", "the correct spelling is BACKUP_RECIPIENTS="),
        ("K3S_SERVER_ARGS --disable traefik", "not in KEY=value format"),
        ("K3S_VIP=\n  192.0.2.9", CONTINUED),
        ('K3S_SERVER_ARGS="--selinux"\n  --flannel-backend=none', CONTINUED),
        ('K3S_AGENT_ARGS=\n"--node-label a=b"', CONTINUED),
        (f"BACKUP_RECIPIENTS={AGE},\n{AGE}", CONTINUED),
        (f"BACKUP_RECIPIENTS={AGE}\n{AGE}", CONTINUED),
        ("CLOUD_PACKAGES=htop,\njq", CONTINUED),
        ("CLOUD_PACKAGES=htop \\\n  jq tmux", CONTINUED),
        ("K3S_EXISTING_NODE_IP=192.0.2.1,\n\n  192.0.2.2", CONTINUED),
        ("PVE_IPS=192.0.2.1\n,192.0.2.2", CONTINUED),
        ("NOTIFY_URL=\nhttps://ntfy.example/topic?auth=secret", CONTINUED),
    ],
)
def test_line_that_would_be_skipped_is_rejected_with_the_reason(tmp_path, text, why):
    with pytest.raises(ConfigError) as rejected:
        load(tmp_path, text)

    assert why in " ".join(problem.why for problem in rejected.value.problems)


@pytest.mark.parametrize(
    "text",
    [
        "# the API\u2028K3S_VIP=192.0.2.9",
        "\u00a0K3S_VIP\u00a0=\u00a0192.0.2.9",
        "K3S_VIP=192.0.2.9\n# \u2022 STOPPED_VM=keep",
    ],
)
def test_unusual_line_breaks_spaces_and_comments_are_read(tmp_path, text):
    settings = load(tmp_path, text)

    assert (settings.k3s.virtual_ip, settings.warnings) == ("192.0.2.9", ())


@pytest.mark.parametrize(
    "text", ["CLOUD_PACKAGES=htop\njq", "CLOUD_PACKAGES=htop\nEOF", "CLOUD_PACKAGES=\nadd some later"]
)
def test_stray_line_below_a_setting_causes_a_warning(tmp_path, text):
    (warning,) = load(tmp_path, text).warnings

    assert "line 4 cannot be read" in warning


@pytest.mark.parametrize(
    "text",
    ["CLOUD_PACKAGES=htop,\nother.key=1", "CLOUD_PACKAGES=\n# jq", "CLOUD_PACKAGES=\n---", "OTHER=a,\nb", "\nOTHER"],
)
def test_lines_of_other_programs_are_ignored(tmp_path, text):
    assert load(tmp_path, text).warnings == ()


def test_key_with_a_letter_of_another_alphabet_is_reported(tmp_path):
    (warning,) = load(tmp_path, "\u041a3S_VIP=192.0.2.9").warnings

    assert "it looks like K3S_VIP" in warning

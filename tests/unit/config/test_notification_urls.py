"""The values of NOTIFY_URL and PING_URL."""

import pytest

from homelab.errors import ConfigError
from homelab.model.alerts import parse_alarm_url
from homelab.model.settings import NotificationConfig
from homelab.operations.remote_schedule import settings_copy
from support.env_files import load_lines


@pytest.mark.parametrize("text", ["off", "OFF", "'Off'"])
def test_off_is_no_url(tmp_path, text):
    assert load_lines(tmp_path, f"NOTIFY_URL={text}").messages == NotificationConfig(is_mail_off=True)


def test_other_word_is_refused_with_a_pointer_to_off(tmp_path):
    with pytest.raises(ConfigError) as raised:
        load_lines(tmp_path, "NOTIFY_URL=none")

    assert raised.value.problems[0].cure.endswith("or to off.")


@pytest.mark.parametrize(
    ("url", "sent_to"),
    [
        ("https://ntfy.example/t/n?delay=3d", "https://ntfy.example/t/n?delay=72h"),
        ("http://me:pw@nas:81/t/n/?delay=90M&auth=x", "http://me:pw@nas:81/t/n?auth=x&delay=5400s"),
        ("https://ntfy.example/t?delay=5m", None),
        ("https://checks.example/key/slug?create=1", None),
        ("https://kuma.example/api/push/key?delay=1h", None),
    ],
)
def test_only_a_named_message_with_a_delay_is_an_alarm(tmp_path, url, sent_to):
    ping_url = load_lines(tmp_path, f"PING_URL={url}").messages.ping_url
    alarm = parse_alarm_url(ping_url)

    assert (ping_url.reveal(), alarm and alarm.format().reveal()) == (url, sent_to)


@pytest.mark.parametrize(
    "end", ["", "?delay=1h", "n", "n?delay=", "n?delay=59m", "n?delay=73h", "n?delay=10am", "a.b?delay=1h"]
)
def test_unusable_alarm_is_reported_without_its_topic_and_stops_no_run(tmp_path, end):
    settings = load_lines(tmp_path, f"PING_URL=https://ntfy.sh/private/{end}")

    (problem,) = settings_copy.list_invalid(settings)
    assert (problem.what, settings.messages.ping_url) == ("PING_URL cannot be used", None)
    assert "private" not in repr(problem)


@pytest.mark.parametrize(
    ("url", "sent_to"),
    [
        ("https://ntfy.sh/private/schedule?delay=1h", "https://ntfy.sh/private"),
        ("https://ntfy.sh/private?delay=1h", "https://ntfy.sh/private"),
        ("http://nas:81/private/schedule?auth=x&delay=", "http://nas:81/private?auth=x"),
        ("https://ntfy.sh/private?auth=x", None),
        ("https://ha.example/api/webhook/private?delay=1h", None),
    ],
)
def test_alerts_are_never_delayed_and_a_delay_is_pointed_out(tmp_path, url, sent_to):
    settings = load_lines(tmp_path, f"NOTIFY_URL={url}")

    assert (settings.messages.notify_url.reveal(), settings_copy.list_invalid(settings)) == (sent_to or url, [])
    assert [notice.what for notice in settings.notices] == ["the delay in NOTIFY_URL has no effect"] * bool(sent_to)
    assert "private" not in repr(settings.notices)


@pytest.mark.parametrize(
    ("url", "is_topic"),
    [("https://ntfy.example/t", True), ("http://nas:81/t?delay=1h", True), ("https://hc-ping.com/uuid", False)],
)
def test_topic_on_an_own_server_keeps_its_pings_with_a_warning(tmp_path, url, is_topic):
    settings = load_lines(tmp_path, f"PING_URL={url}")

    assert settings.messages.ping_url.reveal() == url
    assert [notice.what for notice in settings.notices] == ["PING_URL sets no silence alarm"] * is_topic

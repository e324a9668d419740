"""Each service gets a message in its own format, and whatever the message quotes stays text."""

from email.header import decode_header, make_header

import pytest

from homelab.alerts import services
from homelab.alerts.message import Message, Tone
from homelab.model.settings import Secret
from support.https_server import https_server, text_reply

NTFY = "https://ntfy.sh/home"
DISCORD = "https://discord.com/api/webhooks/1/a"
SLACK = "https://hooks.slack.com/services/a"
MATTERMOST = "https://chat.example/hooks/a"
HOME_ASSISTANT = "https://ha.example/api/webhook/a"
MARKUP = "<!channel> @all *a* _b_ [c](d) `e` :x: VM_MEMORY_2 root@pam ü"


@pytest.fixture
def sent(monkeypatch):
    """The URL and the content of each request; none is sent."""
    found = []
    monkeypatch.setattr("homelab.clients.http.send", lambda _method, url, **content: found.append((url, content)))
    return found


def notify(url, headline="news", body="text", tone=Tone.UPDATE):
    services.notify(Secret(url), "nas", Message(tone, headline, body))


@pytest.mark.parametrize(
    ("tone", "ending", "priority"),
    [
        (Tone.ALERT, "needs attention", "high"),
        (Tone.ALL_CLEAR, "healthy again", "default"),
        (Tone.UPDATE, "update", "default"),
        (Tone.REMINDER, "needs attention", "default"),
        (Tone.ROUTINE, "update", "low"),
    ],
)
def test_ntfy_gets_the_ending_and_the_priority_that_people_filter_on(sent, tone, ending, priority):
    notify(NTFY, body=MARKUP, tone=tone)

    headers = {"Title": f"[nas] news: {ending}", "X-Priority": priority}
    assert sent[0][1] == {"data": MARKUP.encode(), "headers": headers}


@pytest.mark.parametrize(
    ("url", "expected"),
    [
        (DISCORD, f"{DISCORD}?wait=true"),
        (f"{DISCORD}?thread_id=7", f"{DISCORD}?thread_id=7&wait=true"),
        (f"{DISCORD}?wait=false", f"{DISCORD}?wait=true"),
        *((url, url) for url in (f"{NTFY}?auth=a%3D", SLACK, MATTERMOST, HOME_ASSISTANT)),
    ],
)
def test_only_discord_is_asked_to_confirm_that_it_has_saved_the_message(sent, url, expected):
    notify(url)

    assert sent[0][0] == expected


@pytest.mark.parametrize("headline", ["Küche ☃", "=?UTF-8?B?YQ==?=", "a\r\nPriority: max"])
def test_title_is_one_ascii_header_that_ntfy_decodes_to_the_same_words(sent, headline):
    notify(NTFY, headline)

    header = sent[0][1]["headers"]["Title"]
    assert (header.isascii(), header.isprintable()) == (True, True)
    assert str(make_header(decode_header(header))) == f"[nas] {' '.join(headline.split())}: update"


@pytest.mark.parametrize(
    ("url", "field", "others", "escaped"),
    [
        (
            DISCORD,
            "content",
            {"allowed_mentions": {"parse": []}},
            r"\<!channel> @all \*a\* \_b\_ [c]\(d) \`e\` \:x: VM_MEMORY_2 root@pam ü",
        ),
        (SLACK, "text", {"mrkdwn": False}, MARKUP.replace("<!channel>", "&lt;!channel&gt;")),
        (
            MATTERMOST,
            "text",
            {},
            "&lt;!channel&gt; @\u200ball " + r"\*a\* \_b\_ [c]\(d) \`e\` \:x: VM_MEMORY_2 root@pam ü",
        ),
        (HOME_ASSISTANT, "text", {}, MARKUP),
    ],
)
def test_webhook_gets_neither_markup_nor_mentions_in_the_title_or_the_body(sent, url, field, others, escaped):
    notify(url, MARKUP, MARKUP)

    assert sent[0][1] == {"json": {field: f"[nas] {escaped}: update\n{escaped}", **others}}


def test_line_never_becomes_a_heading_a_quote_or_a_list(sent):
    notify(DISCORD, body="# a\n> b\n- c")

    assert sent[0][1]["json"]["content"].endswith("\n\\# a\n\\> b\n\\- c")


@pytest.mark.parametrize(
    ("url", "is_webhook"),
    [
        ("https://ntfy.sh/my-hooks", False),
        ("https://ntfy.hooks.example/home", False),
        ("https://push.example/home", False),
        ("https://push.example/webhook", True),
        ("https://chat.example/hooks/ntfy", True),
    ],
)
def test_only_a_webhook_gets_json(sent, url, is_webhook):
    notify(url)

    assert ("json" in sent[0][1]) is is_webhook


@pytest.mark.parametrize("line", ["a line of text", "☃" * 20])
def test_long_message_ends_after_a_whole_line(sent, line):
    notify(NTFY, body=f"{line}\n" * 1000)

    assert len(sent[0][1]["data"]) <= services.MAX_BODY_BYTES + 4
    assert sent[0][1]["data"].decode().endswith(f"\n{line}\n...")


def test_escaped_message_fits_into_discord(sent):
    notify(DISCORD, "*" * 80, "*" * 5000)

    assert len(sent[0][1]["json"]["content"]) <= 2000


@pytest.mark.parametrize(
    ("url", "code", "expected"),
    [
        ("https://hc-ping.com/uuid", 3, "https://hc-ping.com/uuid/3"),
        ("https://hc-ping.com/key/homelab?create=1", 0, "https://hc-ping.com/key/homelab/0?create=1"),
        ("https://kuma/api/push/key?status=up&msg=OK&ping=", 1, "https://kuma/api/push/key?status=down&msg=1+failed"),
        ("https://kuma/api/push/key", 0, "https://kuma/api/push/key?status=up&msg=1+failed"),
    ],
)
def test_ping_has_the_exit_code_where_the_service_looks_for_it(sent, url, code, expected):
    services.ping(Secret(url), code, "pve1  FAILED\n1 failed")
    assert sent[0][0] == expected


@pytest.mark.parametrize(
    ("answer", "failure"), [("OK", ""), ("", ""), ("OK (not found)", "it answered OK (not found)")]
)
def test_ping_of_a_check_that_does_not_exist_has_failed(tmp_path, monkeypatch, answer, failure):
    monkeypatch.setenv("no_proxy", "*")
    with https_server(tmp_path, lambda _: text_reply(answer, headers="")) as server:
        monkeypatch.setenv("REQUESTS_CA_BUNDLE", str(server.ca_bundle))

        result = services.ping(Secret(f"https://127.0.0.1:{server.port}/uuid"), 0, "fine")

    assert (result.why if result else "") == failure
